// The live stream of records. If it ends, is interrupted or becomes idle, it is reopened with exponential backoff.
//
// The stream is read with `fetch`, because an `EventSource` cannot send the session's header. If the stream is
// rejected, the page learns the reason from its other requests.
//
// It runs in `stream_worker.js` for all tabs together, or in the page if the browser has no shared workers.

import { urlOf } from './api.js';
import { SUBSCRIBED_TOPICS } from './topics.js';

const CONTENT_TYPE = 'text/event-stream';
const IDLE_TIMEOUT_MS = 12000;
const BACKOFF_MS = [500, 1000, 2000, 4000];

export class EventStream {
  /** `onEvent` is called with the name and the data of each event. When the stream has ended, it is called with 'down'
   * and the reason. `headers` are those of the session. */
  constructor(onEvent, headers) {
    this.onEvent = onEvent;
    this.headers = headers;
    this.failures = 0;
    this.controller = null;
    this.timer = 0;
  }

  async open() {
    this.close();
    this.controller = new AbortController();
    const { signal } = this.controller;
    this.resetIdleTimer();
    await this.read(signal);
    if (!signal.aborted) this.reconnect('cannot connect to the broker');
  }

  /** Dispatches events until the stream ends or `signal` aborts it. */
  async read(signal) {
    const url = urlOf(`api/live?match=${encodeURIComponent(SUBSCRIBED_TOPICS.join('|'))}`);
    const headers = { ...this.headers, Accept: CONTENT_TYPE };
    const response = await fetch(url, { headers, signal, cache: 'no-store' }).catch(() => null);
    if (!response?.ok || !response.headers.get('Content-Type')?.startsWith(CONTENT_TYPE)) return;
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
      this.reconnect(data.error);
      return;
    }
    this.failures = 0;
    this.resetIdleTimer();
    this.onEvent(name, data);
  }

  close() {
    clearTimeout(this.timer);
    this.controller?.abort();
    this.controller = null;
  }

  resetIdleTimer() {
    clearTimeout(this.timer);
    this.timer = setTimeout(() => this.reconnect('the live stream sends no data; if there is a proxy between your browser and the broker, it must not buffer api/live'), IDLE_TIMEOUT_MS);
  }

  reconnect(reason) {
    this.close();
    const delay = BACKOFF_MS[Math.min(this.failures, BACKOFF_MS.length - 1)];
    this.failures += 1;
    this.timer = setTimeout(() => this.open(), delay);
    this.onEvent('down', reason);
  }
}
