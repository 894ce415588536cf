// Keeps the UI up to date. Each time a new live stream has begun, the state is loaded again, so that the records
// between two streams are not missed.
//
// All tabs of a browser share one stream, in `stream_worker.js`. A hidden page needs no stream.

import { FORBIDDEN_CACHE_MS, currentUser, sessionHeaders } from './api.js';
import { EventStream } from './event_stream.js';

const HIDDEN_CLOSE_DELAY_MS = 10000;
// An idle stream is reopened. A working stream sends something at least every five seconds, and a broken one reports
// the reason.
const IDLE_TIMEOUT_MS = 25000;
// How long the UI waits for the first response before it shows CONNECTING_TEXT.
const CONNECT_NOTICE_DELAY_MS = 3000;
const BACKOFF_MS = [500, 1000, 2000, 4000];
const CONNECTING_TEXT = 'waiting for a response from the broker; a browser opens at most six connections to the broker, and other tabs may be using all of them';

/** Connects to the worker that all tabs share, or opens a stream for this page alone if there is no worker. */
function connect(onEvent) {
  const openDirect = () => {
    const stream = new EventStream(onEvent, sessionHeaders());
    stream.open();
    return stream;
  };
  let stream = null;
  try {
    // A stream has the permissions of the session that opened it, so each session has its own worker.
    const worker = new SharedWorker(new URL('stream_worker.js', import.meta.url), { type: 'module', name: currentUser?.session ?? '' });
    worker.port.onmessage = ({ data }) => onEvent(...data);
    worker.onerror = () => { stream ??= openDirect(); };
    worker.port.postMessage(sessionHeaders());
    return { close: () => { worker.port.postMessage(false); stream?.close(); } };
  } catch {
    return openDirect();
  }
}

export class LiveUpdates {
  /** `loadState` loads the state, and returns whether the account may read the stream. `onRecords` is called with each
   * list of records. `onStatus` is called with whether the connection works, why it does not, and whether the state
   * could be loaded. */
  constructor({ loadState, onRecords, onStatus }) {
    this.loadState = loadState;
    this.onRecords = onRecords;
    this.onStatus = onStatus;
    this.failures = 0;
    this.version = null;
    this.open();
    document.addEventListener('visibilitychange', () => this.onVisibilityChange());
    addEventListener('pagehide', () => this.close());
    addEventListener('pageshow', ({ persisted }) => { if (persisted) this.open(); });
  }

  onVisibilityChange() {
    clearTimeout(this.hiddenTimer);
    if (document.visibilityState === 'hidden') this.hiddenTimer = setTimeout(() => this.close(), HIDDEN_CLOSE_DELAY_MS);
    else if (!this.stream) this.open();
  }

  open() {
    this.close();
    if (this.isDisposed) return;
    const connectionToken = {};
    this.connectionToken = connectionToken;
    this.stream = connect((name, data) => { if (this.connectionToken === connectionToken) this.onEvent(name, data); });
    this.resetIdleTimer();
    this.connectTimer = setTimeout(() => this.onStatus(false, CONNECTING_TEXT), CONNECT_NOTICE_DELAY_MS);
  }

  close() {
    [this.idleTimer, this.connectTimer, this.retryTimer].forEach(clearTimeout);
    this.stream?.close();
    this.stream = null;
    this.connectionToken = null;
  }

  /** Closes the stream permanently. */
  dispose() {
    this.isDisposed = true;
    this.close();
  }

  resetIdleTimer() {
    clearTimeout(this.idleTimer);
    this.idleTimer = setTimeout(() => this.open(), IDLE_TIMEOUT_MS);
  }

  onEvent(name, data) {
    this.resetIdleTimer();
    if (name === 'records') this.onRecords(data);
    if (name === 'hello') this.checkVersion(data.page);
    if (name === 'hello' || name === 'gap') this.refresh();
    if (name === 'down') {
      this.onStatus(false, data);
      this.refresh(data);
    }
  }

  /** Reloads the page if the broker now has another version of it. */
  checkVersion(version) {
    this.version ??= version;
    if (this.version !== version) location.reload();
  }

  /** Loads the state, even if there is no stream, because a proxy may block only the stream. */
  async refresh(streamError) {
    const { connectionToken } = this;
    const requestToken = {};
    this.requestToken = requestToken;
    clearTimeout(this.retryTimer);
    try {
      const mayRead = await this.loadState();
      if (this.connectionToken !== connectionToken || this.requestToken !== requestToken) return;
      this.failures = 0;
      this.onStatus(!streamError, streamError, true);
      if (mayRead) return;
      this.close();
      this.retryTimer = setTimeout(() => this.open(), FORBIDDEN_CACHE_MS);
    } catch (error) {
      if (this.connectionToken !== connectionToken || this.requestToken !== requestToken) return;
      this.onStatus(false, error.message);
      const delay = BACKOFF_MS[Math.min(this.failures, BACKOFF_MS.length - 1)];
      this.failures += 1;
      this.retryTimer = setTimeout(() => this.refresh(streamError), delay);
    } finally {
      if (this.connectionToken === connectionToken) clearTimeout(this.connectTimer);
    }
  }
}
