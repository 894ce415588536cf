// The live stream of records. If it ends, is interrupted or becomes silent, it is opened again after a pause, which
// grows with each failure.
//
// The stream is read with `fetch`, because an `EventSource` cannot send the session's header. If the stream is refused,
// the page learns the reason from its other requests.
//
// It runs in `worker.js` for all tabs together, or in the page if the browser has no shared workers.

import { address } from './api.js';
import { FOLLOWED } from './topics.js';

const EVENT_STREAM = 'text/event-stream';
const SILENCE = 12000;
const PAUSES = [500, 1000, 2000, 4000];

export class Feed {
  /** `hear` is called with the name and the data of each event. When the stream has ended, it is called with 'down' and
   * the reason. `headers` are those of the session. */
  constructor(hear, headers) {
    Object.assign(this, { hear, headers, failures: 0, request: null, timer: 0 });
  }

  async open() {
    this.close();
    this.request = new AbortController();
    const { signal } = this.request;
    this.watch();
    await this.read(signal);
    if (!signal.aborted) this.again('no connection to the broker');
  }

  /** Dispatches events until the stream ends or `signal` aborts it. */
  async read(signal) {
    const url = address(`api/live?match=${encodeURIComponent(FOLLOWED.join('|'))}`);
    const headers = { ...this.headers, Accept: EVENT_STREAM };
    const response = await fetch(url, { headers, signal, cache: 'no-store' }).catch(() => null);
    if (!response?.ok || !response.headers.get('Content-Type')?.startsWith(EVENT_STREAM)) return;
    const [reader, decoder] = [response.body.getReader(), new TextDecoder()];
    let incomplete = '';
    for (;;) {
      const { value } = await reader.read().catch(() => ({}));
      if (!value) return;
      const events = (incomplete + decoder.decode(value, { stream: true })).split('\n\n');
      incomplete = events.pop();
      for (const event of events) if (!signal.aborted) this.dispatch(event.split('\n'));
    }
  }

  /** Handles one server-sent event. The broker sends its name and its JSON on one line each. */
  dispatch(lines) {
    const field = (prefix) => lines.find((line) => line.startsWith(prefix))?.slice(prefix.length).trim();
    const name = field('event:');
    if (!name) return;
    const data = JSON.parse(field('data:'));
    if (name === 'cut') {
      this.again(data.error);
      return;
    }
    this.failures = 0;
    this.watch();
    this.hear(name, data);
  }

  close() {
    clearTimeout(this.timer);
    this.request?.abort();
    this.request = null;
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
