// The state from which a view is drawn: the URL, and the responses that the view has asked for.
//
// A view is a function that returns elements. It is called again whenever a response arrives or the
// URL changes. What it no longer asks for is dropped, so the memory of a tab does not grow.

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
  if (isRedrawScheduled) {
    return;
  }
  isRedrawScheduled = true;
  setTimeout(drawAndDispose);
}

/** Draws the page, and disposes of the entries that it no longer uses. */
function drawAndDispose() {
  isRedrawScheduled = false;
  previousEntries = entries;
  entries = new Map();
  drawPage();

  for (const [name, entry] of previousEntries) {
    if (!entries.has(name)) {
      entry.dispose?.();
    }
  }
  previousEntries = new Map();
}

/**
 * Returns the object that `create` has returned when the current view first used this name. Its
 * method `dispose` is called when it is dropped. A name that begins with a slash belongs to all
 * views.
 */
export function retain(name, create) {
  const key = name.startsWith('/') ? name : `${currentPath().join('/')} ${name}`;
  if (!entries.has(key)) {
    entries.set(key, previousEntries.get(key) ?? create());
  }
  return entries.get(key);
}

class Poller {
  /**
   * The last result, or undefined before the first.
   *
   * @type {any}
   */
  value;
  /**
   * The error of the last request, or null.
   *
   * @type {any}
   */
  error = null;
  /** Whether `value` belongs to earlier parameters. */
  isOutdated = false;
  isDue = false;
  isRunning = false;
  endedAt = -Infinity;
  durationMs = 0;

  configure(parameters, load, intervalMs) {
    if (parameters !== this.parameters) {
      this.isOutdated = true;
      this.isDue = true;
      this.error = null;
    }
    this.parameters = parameters;
    this.load = load;
    this.intervalMs = intervalMs;
    this.runIfDue();
  }

  /** Returns the time between the end of a request and the start of the next. */
  delayMs() {
    const minDelayMs = document.hidden ? HIDDEN_INTERVAL_MS : 0;
    if (!this.error) {
      return Math.max(this.intervalMs, SLOW_REQUEST_FACTOR * this.durationMs, minDelayMs);
    }

    const isRejected = this.error.status < 500;
    const intervalMs = isRejected ? this.intervalMs : Math.min(this.intervalMs, RETRY_INTERVAL_MS);
    return Math.max(intervalMs, minDelayMs);
  }

  async runIfDue() {
    const start = performance.now();
    const isDue = this.isDue || start - this.endedAt >= this.delayMs();
    if (this.isRunning || !isDue) {
      return;
    }

    const { parameters } = this;
    this.isRunning = true;
    this.isDue = false;
    const result = await this.load().then(
      (value) => ({ value, error: null }),
      (error) => ({ error }),
    );
    this.isRunning = false;
    this.endedAt = performance.now();
    this.durationMs = this.endedAt - start;

    if (parameters === this.parameters) {
      // After an error, the last result stays only if it is for the same parameters.
      if (this.isOutdated) {
        this.value = undefined;
      }
      Object.assign(this, result);
      this.isOutdated = false;
    }
    redraw();
  }
}

/**
 * Calls the async function `load` at an interval, and at once when `parameters` change. `Infinity`
 * loads once.
 *
 * @returns {Poller}
 */
export function poll(name, parameters, load, intervalMs = POLL_INTERVAL_MS) {
  const poller = retain(name, () => new Poller());
  poller.configure(JSON.stringify(parameters ?? null), load, intervalMs);
  return poller;
}

function activePollers() {
  return [...entries.values()].filter((entry) => entry instanceof Poller);
}

/** Repeats all requests, because something has changed. */
export function refresh() {
  for (const poller of activePollers()) {
    poller.isDue = true;
  }
}

function runDuePollers() {
  for (const poller of activePollers()) {
    poller.runIfDue();
  }
}

setInterval(runDuePollers, TICK_MS);

function decodeSegment(segment) {
  // The URL may have been truncated or mistyped.
  try {
    return decodeURIComponent(segment);
  } catch {
    return segment;
  }
}

/** Returns the segments of the path in the URL's fragment. */
export function currentPath(hash = location.hash) {
  return hash.split('?')[0].replace(/^#\/?/, '').split('/').map(decodeSegment);
}

/**
 * Returns the parameters in the URL's fragment.
 *
 * @returns {Record<string, string>}
 */
export function currentParameters() {
  return Object.fromEntries(new URLSearchParams(location.hash.replace(/^[^?]*/, '')));
}

/** Returns the link to a view. Parameters without a value are omitted. */
export function linkTo(path, parameters = {}) {
  const segments = path.map((segment) => encodeURIComponent(segment.toWellFormed?.() ?? segment));
  const defined = Object.entries(parameters).filter(
    ([, value]) => (value ?? '') !== '' && value !== false,
  );
  const query = new URLSearchParams(defined).toString();
  const hash = `#/${segments.join('/')}`;
  return query ? `${hash}?${query}` : hash;
}

/** Returns the link to the current view with some other parameters. */
export const linkWith = (changes) => linkTo(currentPath(), { ...currentParameters(), ...changes });

/** Changes parameters. The browser's Back button undoes that. */
export function setParameters(changes) {
  history.pushState(null, '', linkWith(changes));
  redraw();
}

/** Changes parameters without adding an entry to the browser's history. */
export function replaceParameters(changes) {
  history.replaceState(null, '', linkWith(changes));
  redraw();
}
