// A live stream of records. It is read with `fetch`, because an `EventSource` cannot send the
// session's header.

import { sessionHeaders, sleep, urlOf } from './api.js';

const CONTENT_TYPE = 'text/event-stream';
// The broker sends something at least every 15 seconds.
const IDLE_TIMEOUT_MS = 22000;
const RETRY_DELAY_MS = 2000;
// The broker ends a stream that is more records behind than this. The next one begins at the end of
// the log, so a slow browser does not fall behind forever.
const MAX_LAG = 50000;
const IDLE_TEXT =
  'the live stream sends no data; if there is a proxy between your browser and the broker, it must not buffer messages/';

/**
 * Returns the value of a field of an event. The broker sends the name and the JSON on one line
 * each.
 */
function fieldOf(event, name) {
  const prefix = `${name}:`;
  const line = event.split('\n').find((line) => line.startsWith(prefix));
  return line?.slice(prefix.length).trim();
}

function subscriptionUrl(match) {
  const levels = match.split('/').map(encodeURIComponent);
  // A browser would remove the levels . and .. from the path.
  const separator = levels.includes('.') || levels.includes('..') ? '%2F' : '/';
  return urlOf(`messages/messages/topic/${levels.join(separator)}?max_lag=${MAX_LAG}`);
}

function decodeBase64(base64) {
  const bytes = Uint8Array.from(atob(base64), (character) => character.charCodeAt(0));
  return new TextDecoder().decode(bytes);
}

/** Converts the record of an event to the form in which `api/records` returns it. */
function recordOf({ topic, partition, offset, time, key, data, headers = [], encoding }) {
  const record = { topic, partition, offset, time, key, payload: data, headers };
  if (encoding !== 'base64') {
    return record;
  }

  // All parts are in Base64 if any of them is not UTF-8.
  const payload = data && decodeBase64(data);
  return {
    ...record,
    key: key && decodeBase64(key),
    payload,
    payload_base64: payload?.includes('\uFFFD') ? data : undefined,
    headers: headers.map(([name, value]) => [name, decodeBase64(value)]),
  };
}

export class EventStream {
  /**
   * `onEvent` is called with the name and the data of each event. The name of a record is 'record'.
   * When the stream has ended, it is called with 'down' and the reason, and the stream is opened
   * again.
   */
  constructor(match, onEvent) {
    this.url = subscriptionUrl(match);
    this.onEvent = onEvent;
    this.run();
  }

  async run() {
    while (!this.isClosed) {
      this.controller = new AbortController();
      const reason = await this.read().catch(() =>
        this.controller.signal.aborted ? IDLE_TEXT : 'cannot connect to the broker',
      );
      clearTimeout(this.timer);
      this.controller.abort();
      this.onEvent('down', reason);
      await sleep(RETRY_DELAY_MS);
    }
  }

  /** Dispatches events, and returns why the stream has ended. */
  async read() {
    this.resetIdleTimer();
    const response = await fetch(this.url, {
      headers: { ...sessionHeaders(), Accept: CONTENT_TYPE },
      signal: this.controller.signal,
      cache: 'no-store',
    });
    if (!response.ok) {
      this.isClosed = response.status < 500 && response.status !== 429;
      return (await response.json()).error;
    }

    const reader = response.body.getReader();
    const decoder = new TextDecoder();
    let incomplete = '';
    while (true) {
      const { value } = await reader.read();
      if (!value) {
        return 'the broker has closed the stream';
      }
      this.resetIdleTimer();

      const events = (incomplete + decoder.decode(value, { stream: true })).split('\n\n');
      incomplete = events.pop();
      for (const event of events) {
        const name = fieldOf(event, 'event');
        const data = fieldOf(event, 'data');
        if (name === 'cut') {
          return JSON.parse(data).error;
        }
        if (name) {
          this.onEvent(name, JSON.parse(data));
        } else if (data) {
          this.onEvent('record', recordOf(JSON.parse(data)));
        }
      }
    }
  }

  resetIdleTimer() {
    clearTimeout(this.timer);
    this.timer = setTimeout(() => this.controller.abort(), IDLE_TIMEOUT_MS);
  }

  close() {
    this.isClosed = true;
    this.controller.abort();
  }
}
