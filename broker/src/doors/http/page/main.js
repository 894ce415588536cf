// The main script. It selects the view that the address names, updates what all views share, and redraws the page at
// regular intervals.

import { Alerts } from './alerts.js';
import { Cluster } from './cluster.js';
import { ContainerView } from './container.js';
import { setAttribute, setText } from './dom.js';
import { HostView } from './host.js';
import { Overview } from './overview.js';
import { Own } from './own.js';
import { Store } from './store.js';
import { Stream } from './stream.js';
import { NOBODY } from './watching.js';

// The interval in milliseconds at which the page is redrawn. By default, samples arrive once a second.
const BEAT = 500;

const store = new Store();
const main = document.getElementById('main');
const notice = document.getElementById('notice');
const link = document.getElementById('link');
const watch = document.getElementById('watch');
let view = null;

function decoded(part) {
  // The address may have been truncated or mistyped.
  try { return decodeURIComponent(part); } catch { return part; }
}

function named() {
  const [place] = location.hash.split('?');
  const [name, ...rest] = place.replace(/^#\/?/, '').split('/').map(decoded);
  if (name === 'c' && rest.length === 2) return ['overview', () => new ContainerView(store, rest)];
  if (name === 'h' && rest.length === 1) return ['overview', () => new HostView(store, rest)];
  if (name === 'metrics') return ['metrics', () => new Own(store)];
  if (name === 'alerts') return ['alerts', () => new Alerts(store)];
  if (name === 'cluster') return ['cluster', () => new Cluster(store)];
  return ['overview', () => new Overview(store)];
}

function show() {
  const [name, make] = named();
  view?.end?.();
  view = make();
  for (const place of document.querySelectorAll('nav a')) {
    setAttribute(place, 'aria-current', place.dataset.view === name ? 'page' : null);
  }
  main.replaceChildren(view.root);
  scrollTo(0, 0);
  draw();
}

function draw() {
  const firing = store.inState('firing').filter((alert) => !store.handling(alert).muted).length;
  const count = document.getElementById('firing');
  setText(count, String(firing));
  count.hidden = firing === 0;
  const unwatched = store.ready && !store.watchers().some(({ works }) => works);
  setText(watch, unwatched ? NOBODY : '');
  watch.hidden = !unwatched;
  document.title = `${firing ? `(${firing}) ` : ''}${view.title} · AKLight`;
  if (document.visibilityState === 'visible') view.update();
}

/** Shows the state of the connection: whether it works, why it does not, and whether the data could be loaded
 * anyway. */
function tell(isUp, why, isFresh) {
  setText(link, isUp ? 'live' : 'reconnecting');
  link.dataset.up = isUp;
  const shown = isFresh ? 'The page loads the data again every few seconds.' : 'The page shows the last data that it received.';
  setText(notice, isUp ? '' : `Not connected: ${why}. ${store.ready ? shown : ''}`);
  notice.hidden = isUp;
  draw();
}

function switchTheme() {
  const { dataset } = document.documentElement;
  const isDark = dataset.theme ? dataset.theme === 'dark' : matchMedia('(prefers-color-scheme: dark)').matches;
  dataset.theme = isDark ? 'light' : 'dark';
  // Storage may be disabled. Then the choice lasts only as long as the page.
  try { localStorage.setItem('theme', dataset.theme); } catch {}
}

addEventListener('hashchange', () => {
  show();
  // If the browser scrolled to this element, the bar at the top would cover its beginning.
  main.focus({ preventScroll: true });
});
addEventListener('keydown', (event) => {
  const isTyping = event.target.closest?.('input, textarea, select');
  if (event.key !== '/' || isTyping || event.ctrlKey || event.metaKey || event.altKey) return;
  event.preventDefault();
  if (!view.focusFilter) location.hash = '#/';
  setTimeout(() => view.focusFilter?.());
});
addEventListener('visibilitychange', draw);
document.getElementById('theme').addEventListener('click', switchTheme);
store.listeners.add((record) => view?.take?.(record));

show();
new Stream({ begin: () => store.load(), take: (records) => store.takeAll(records), tell });
setInterval(draw, BEAT);
