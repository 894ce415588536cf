// Shares one stream between all tabs, because a browser opens at most six connections to a broker, and each stream
// takes one.
//
// A tab sends the headers of its session when it wants the stream, because a worker cannot read the page's storage, and
// false when it does not. It receives the arguments with which `feed.js` calls `hear`.

import { Feed } from './feed.js';

const tabs = new Set();
// The first message for a tab that joins when other tabs already use the stream: that the stream has begun, or why it
// has not.
let first = null;

const feed = new Feed((name, data) => {
  if (name === 'hello' || name === 'down') first = [name, data];
  tabs.forEach((tab) => tab.postMessage([name, data]));
});

function want(tab, headers) {
  feed.headers = headers;
  tabs.add(tab);
  if (tabs.size === 1) feed.open();
  else if (first) tab.postMessage(first);
}

function rest(tab) {
  tabs.delete(tab);
  if (tabs.size > 0) return;
  feed.close();
  first = null;
}

addEventListener('connect', ({ ports: [tab] }) => {
  tab.onmessage = ({ data }) => (data ? want(tab, data) : rest(tab));
});
