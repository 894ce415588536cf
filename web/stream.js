// Keeps a page up to date. Each time a new live stream has begun, the state is loaded again, so that the records
// between two streams are not missed.
//
// All tabs of a browser share one stream, in `worker.js`. A hidden page needs no stream.

import { FORBIDDEN, me, sessionHeaders } from './api.js';
import { Feed } from './feed.js';

const HIDDEN = 10000;
// How long in milliseconds a stream may be silent before it is opened again. A working stream sends something at least
// every five seconds, and a broken one reports the reason.
const SILENCE = 25000;
// How long in milliseconds a page waits for the first answer before it says what it waits for.
const PATIENCE = 3000;
const PAUSES = [500, 1000, 2000, 4000];
const WAITING = 'waiting for the broker’s answer; a browser opens at most six connections to the broker, and other tabs may be using all of them';

/** Connects to the worker that all tabs share, or opens a stream for this page alone if there is no worker. */
function connect(hear) {
  const own = () => {
    const feed = new Feed(hear, sessionHeaders());
    feed.open();
    return feed;
  };
  let feed = null;
  try {
    // A stream has the rights of the session that opened it, so each session has a worker of its own.
    const worker = new SharedWorker(new URL('worker.js', import.meta.url), { type: 'module', name: me?.session ?? '' });
    worker.port.onmessage = ({ data }) => hear(...data);
    worker.onerror = () => { feed ??= own(); };
    worker.port.postMessage(sessionHeaders());
    return { close: () => { worker.port.postMessage(false); feed?.close(); } };
  } catch {
    return own();
  }
}

export class Stream {
  /** `begin` loads the state, and returns whether the account may read the stream. `take` is called with each list of
   * records. `tell` is called with whether the connection works, why it does not, and whether the state could be
   * loaded. */
  constructor({ begin, take, tell }) {
    Object.assign(this, { begin, take, tell, failures: 0, version: null });
    this.open();
    document.addEventListener('visibilitychange', () => this.look());
    addEventListener('pagehide', () => this.close());
    addEventListener('pageshow', ({ persisted }) => { if (persisted) this.open(); });
  }

  look() {
    clearTimeout(this.hiding);
    if (document.visibilityState === 'hidden') this.hiding = setTimeout(() => this.close(), HIDDEN);
    else if (!this.feed) this.open();
  }

  open() {
    this.close();
    if (this.isEnded) return;
    const turn = {};
    this.turn = turn;
    this.feed = connect((name, data) => { if (this.turn === turn) this.hear(name, data); });
    this.watch();
    this.waiting = setTimeout(() => this.tell(false, WAITING), PATIENCE);
  }

  close() {
    [this.watching, this.waiting, this.trying].forEach(clearTimeout);
    this.feed?.close();
    Object.assign(this, { feed: null, turn: null });
  }

  /** Closes the stream for good. */
  end() {
    this.isEnded = true;
    this.close();
  }

  watch() {
    clearTimeout(this.watching);
    this.watching = setTimeout(() => this.open(), SILENCE);
  }

  hear(name, data) {
    this.watch();
    if (name === 'records') this.take(data);
    if (name === 'hello') this.compare(data.page);
    if (name === 'hello' || name === 'gap') this.refresh();
    if (name === 'down') {
      this.tell(false, data);
      this.refresh(data);
    }
  }

  /** Reloads the page if the broker now has another version of it. */
  compare(version) {
    this.version ??= version;
    if (this.version !== version) location.reload();
  }

  /** Loads the state, even if there is no stream, because a proxy may block only the stream. */
  async refresh(trouble) {
    const { turn } = this;
    const asked = {};
    this.asked = asked;
    clearTimeout(this.trying);
    try {
      const mayRead = await this.begin();
      if (this.turn !== turn || this.asked !== asked) return;
      this.failures = 0;
      this.tell(!trouble, trouble, true);
      if (mayRead) return;
      this.close();
      this.trying = setTimeout(() => this.open(), FORBIDDEN);
    } catch (error) {
      if (this.turn !== turn || this.asked !== asked) return;
      this.tell(false, error.message);
      const pause = PAUSES[Math.min(this.failures, PAUSES.length - 1)];
      this.failures += 1;
      this.trying = setTimeout(() => this.refresh(trouble), pause);
    } finally {
      if (this.turn === turn) clearTimeout(this.waiting);
    }
  }
}
