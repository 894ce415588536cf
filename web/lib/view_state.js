// The state from which a view is drawn: the URL, and the responses that the view has asked for.
//
// A view is a function that returns elements. It is called again whenever a response arrives or the URL changes. What it
// no longer asks for is dropped, so the memory of a tab does not grow.

const TICK_MS = 100;
export const POLL_INTERVAL_MS = 2000;
// A slow request is repeated less often: after this many times its duration.
const SLOW_REQUEST_FACTOR = 4;
// A hidden tab polls this often at most, which keeps the number of alerts in its title current.
const HIDDEN_INTERVAL_MS = 30000;
// A request that has failed is repeated after this time at the latest.
const RETRY_INTERVAL_MS = 5000;

let entries = new Map();
let previousEntries = new Map();
let drawPage = () => {};
let isRedrawScheduled = false;

/** Sets the function that draws the page. */
export function onRedraw(draw) {
  drawPage = draw;
}

/** Draws the page again, soon. */
export function redraw() {
  if (isRedrawScheduled) return;
  isRedrawScheduled = true;
  setTimeout(() => {
    isRedrawScheduled = false;
    [previousEntries, entries] = [entries, new Map()];
    drawPage();
    previousEntries.forEach((entry, name) => entries.has(name) || entry.dispose?.());
    previousEntries = new Map();
  });
}

/** Returns the object that `create` has returned when the current view first used this name. Its method `dispose` is
 * called when it is dropped. A name that begins with a slash belongs to all views. */
export function retain(name, create) {
  const key = name.startsWith('/') ? name : `${currentPath().join('/')} ${name}`;
  if (!entries.has(key)) entries.set(key, previousEntries.get(key) ?? create());
  return entries.get(key);
}

class Poller {
  /** The last result, or undefined before the first. @type {any} */
  value;
  /** The error of the last request, or null. @type {any} */
  error = null;
  /** Whether `value` belongs to earlier parameters. */
  isOutdated = false;
  isDue = false;
  isRunning = false;
  endedAt = -Infinity;
  durationMs = 0;

  configure(parameters, load, intervalMs) {
    if (parameters !== this.parameters)
      [this.isOutdated, this.isDue, this.error] = [true, true, null];
    this.parameters = parameters;
    this.load = load;
    this.intervalMs = intervalMs;
    this.runIfDue();
  }

  async runIfDue() {
    const [start, { parameters }] = [performance.now(), this];
    const intervalMs =
      this.error && !(this.error.status < 500)
        ? Math.min(this.intervalMs, RETRY_INTERVAL_MS)
        : this.intervalMs;
    const delayMs = Math.max(
      intervalMs,
      this.error ? 0 : SLOW_REQUEST_FACTOR * this.durationMs,
      document.hidden ? HIDDEN_INTERVAL_MS : 0,
    );
    if (this.isRunning || !(this.isDue || start - this.endedAt >= delayMs)) return;
    [this.isRunning, this.isDue] = [true, false];
    const result = await this.load().then(
      (value) => ({ value, error: null }),
      (error) => ({ error }),
    );
    [this.isRunning, this.endedAt, this.durationMs] = [
      false,
      performance.now(),
      performance.now() - start,
    ];
    // After an error, the last result stays only if it is for the same parameters.
    if (parameters === this.parameters)
      Object.assign(this, this.isOutdated && { value: undefined }, result, { isOutdated: false });
    redraw();
  }
}

/** Calls the async function `load` at an interval, and at once when `parameters` change. `Infinity` loads once.
 * @returns {Poller} */
export function poll(name, parameters, load, intervalMs = POLL_INTERVAL_MS) {
  const poller = retain(name, () => new Poller());
  poller.configure(JSON.stringify(parameters ?? null), load, intervalMs);
  return poller;
}

/** Repeats all requests, because something has changed. */
export function refresh() {
  entries.forEach((entry) => entry instanceof Poller && Object.assign(entry, { isDue: true }));
}

setInterval(() => entries.forEach((entry) => entry instanceof Poller && entry.runIfDue()), TICK_MS);

function decodeSegment(segment) {
  // The URL may have been truncated or mistyped.
  try {
    return decodeURIComponent(segment);
  } catch {
    return segment;
  }
}

/** Returns the segments of the path in the URL's fragment. */
export const currentPath = (hash = location.hash) =>
  hash.split('?')[0].replace(/^#\/?/, '').split('/').map(decodeSegment);

/** Returns the parameters in the URL's fragment. @returns {Record<string, string>} */
export const currentParameters = () =>
  Object.fromEntries(new URLSearchParams(location.hash.replace(/^[^?]*/, '')));

/** Returns the link to a view. Parameters without a value are omitted. */
export function linkTo(path, parameters = {}) {
  const query = new URLSearchParams(
    Object.entries(parameters).filter(([, value]) => (value ?? '') !== '' && value !== false),
  ).toString();
  return `#/${path.map((segment) => encodeURIComponent(segment.toWellFormed?.() ?? segment)).join('/')}${query && `?${query}`}`;
}

/** Returns the link to the current view with some other parameters. */
export const linkWith = (changes) => linkTo(currentPath(), { ...currentParameters(), ...changes });

/** Changes parameters. The browser's Back button undoes that, unless `replace` is set. */
export function setParameters(changes, replace = false) {
  history[replace ? 'replaceState' : 'pushState'](null, '', linkWith(changes));
  redraw();
}
