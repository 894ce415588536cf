// Shares one stream between all tabs, because a browser opens at most six connections to a broker, and each stream
// takes one.
//
// A tab sends the headers of its session when it wants the stream, because a worker cannot read the page's storage, and
// false when it does not. It receives the arguments with which `event_stream.js` calls `onEvent`.

import { EventStream } from './event_stream.js';

const tabs = new Set();
// The first message for a tab that joins when other tabs already use the stream: that the stream has begun, or why it
// has not.
let lastStatus = null;

const stream = new EventStream((name, data) => {
  if (name === 'hello' || name === 'down') lastStatus = [name, data];
  tabs.forEach((tab) => tab.postMessage([name, data]));
});

function subscribe(tab, headers) {
  stream.headers = headers;
  tabs.add(tab);
  if (tabs.size === 1) stream.open();
  else if (lastStatus) tab.postMessage(lastStatus);
}

function unsubscribe(tab) {
  tabs.delete(tab);
  if (tabs.size > 0) return;
  stream.close();
  lastStatus = null;
}

addEventListener('connect', (/** @type {MessageEvent} */ { ports: [tab] }) => {
  tab.onmessage = ({ data }) => (data ? subscribe(tab, data) : unsubscribe(tab));
});
