// The live stream of records. If it ends, is interrupted or becomes silent, it is opened again after a pause, which
// grows with each failure.
//
// A browser does not say with which status a stream was refused. The page learns that from its other requests.
//
// It runs in `worker.js` for all tabs together, or in the page if the browser has no shared workers.

import { address } from './api.js';
import { FOLLOWED } from './topics.js';

const SILENCE = 12000;
const PAUSES = [500, 1000, 2000, 4000];

export class Feed {
  /** `hear` is called with the name and the data of each event. When the stream has ended, it is called with 'down' and
   * the reason. */
  constructor(hear) {
    Object.assign(this, { hear, failures: 0, source: null, timer: 0 });
  }

  open() {
    this.close();
    const source = new EventSource(address(`api/live?match=${encodeURIComponent(FOLLOWED.join('|'))}`));
    this.source = source;
    for (const name of ['hello', 'records', 'alive', 'gap']) {
      source.addEventListener(name, ({ data }) => {
        this.failures = 0;
        this.watch();
        this.hear(name, JSON.parse(data));
      });
    }
    source.addEventListener('cut', ({ data }) => this.again(JSON.parse(data).error));
    source.onerror = () => this.again('no connection to the broker');
    this.watch();
  }

  close() {
    clearTimeout(this.timer);
    this.source?.close();
    this.source = null;
  }

  watch() {
    clearTimeout(this.timer);
    this.timer = setTimeout(() => this.again('the live stream sends no data; if there is a proxy between your browser and the broker, it must not buffer api/live'), SILENCE);
  }

  again(why) {
    this.close();
    const pause = PAUSES[Math.min(this.failures, PAUSES.length - 1)];
    this.failures += 1;
    this.timer = setTimeout(() => this.open(), pause);
    this.hear('down', why);
  }
}
