// Formats numbers and times for display. An unknown value is shown as a dash.

export const NO_VALUE = '–';

const isKnown = (value) => typeof value === 'number' && Number.isFinite(value);

/** Formats a percentage, with one decimal place if it is below 100. */
export function formatPercent(value) {
  if (!isKnown(value)) {
    return NO_VALUE;
  }
  return `${value >= 100 ? Math.round(value) : value.toFixed(1)}%`;
}

/**
 * Joins the parts that are present. A part that is absent may be null, undefined, false or empty.
 *
 * @param {any[]} parts
 * @param {string} separator
 */
export function joinPresent(parts, separator) {
  return parts.filter(Boolean).join(separator);
}

/** Returns the number of decimal places with which a number has three digits. */
function decimalPlaces(value) {
  if (Math.abs(value) >= 100) {
    return 0;
  }
  return Math.abs(value) >= 10 ? 1 : 2;
}

function formatScaled(value, step, units) {
  let scaled = value;
  let index = 0;
  while (Math.abs(scaled) >= step * 0.9995 && index < units.length - 1) {
    scaled /= step;
    index += 1;
  }
  const digits = index === 0 ? 0 : decimalPlaces(scaled);
  return `${scaled.toFixed(digits)} ${units[index]}`;
}

/** Formats a size in memory or on disk: 128 MiB. */
export function formatBytes(value) {
  return isKnown(value) ? formatScaled(value, 1024, ['B', 'KiB', 'MiB', 'GiB', 'TiB']) : NO_VALUE;
}

/** Formats bytes per second in decimal units, as `docker stats` does. */
export function formatRate(value) {
  return isKnown(value) ? formatScaled(value, 1000, ['B/s', 'kB/s', 'MB/s', 'GB/s']) : NO_VALUE;
}

/** Formats a number without decimal places. */
export function formatCount(value) {
  return isKnown(value) ? Math.round(value).toLocaleString('en') : NO_VALUE;
}

/** Formats a number with a noun: 1 rule, 2 rules. */
export const pluralize = (count, noun) => `${formatCount(count)} ${noun}${count === 1 ? '' : 's'}`;

/**
 * Formats a number briefly: large numbers with k, M or G, others with two decimal places or two
 * digits.
 */
export function formatCompact(value) {
  if (!isKnown(value)) {
    return NO_VALUE;
  }
  if (Math.abs(value) < 0.1) {
    return String(Number(value.toPrecision(2)));
  }
  return Math.abs(value) >= 10000
    ? formatScaled(value, 1000, ['', 'k', 'M', 'G']).trim()
    : String(Math.round(value * 100) / 100);
}

/** Formats seconds with three digits, in a unit that suits them: 247 ms. */
export function formatSeconds(seconds) {
  if (!isKnown(seconds)) {
    return NO_VALUE;
  }
  const units = { d: 86400, h: 3600, min: 60, s: 1, ms: 1e-3, µs: 1e-6, ns: 1e-9 };
  const [unit, size] = Object.entries(units).find(([, size]) => Math.abs(seconds) >= size) ?? [
    's',
    1,
  ];
  return `${Number((seconds / size).toPrecision(3))} ${unit}`;
}

// The units in AKLight's own samples that are not shown, because they stand for plain numbers.
const DIMENSIONLESS_UNITS = new Set(['count', 'state', 'present', 'consumer']);

/** Formats a value in its own unit. */
export function formatValue(value, unit) {
  if (unit === 'percent') {
    return formatPercent(value);
  }
  if (unit === 'bytes/s') {
    return formatRate(value);
  }
  if (unit === 'bytes') {
    return formatBytes(value);
  }
  return unit && !DIMENSIONLESS_UNITS.has(unit)
    ? `${formatCompact(value)} ${unit}`
    : formatCompact(value);
}

/** Formats a duration in its two largest units. */
export function formatDuration(ms) {
  if (!isKnown(ms)) {
    return NO_VALUE;
  }
  const seconds = Math.max(0, Math.round(ms / 1000));
  const parts = [
    { count: Math.floor(seconds / 86400), unit: 'd' },
    { count: Math.floor(seconds / 3600) % 24, unit: 'h' },
    { count: Math.floor(seconds / 60) % 60, unit: 'min' },
    { count: seconds % 60, unit: 's' },
  ];

  const first = parts.findIndex(({ count }) => count > 0);
  if (first < 0) {
    return '0 s';
  }
  return parts
    .slice(first, first + 2)
    .filter(({ count }) => count > 0)
    .map(({ count, unit }) => `${count} ${unit}`)
    .join(' ');
}

/** Formats a time. The date is added if it is not today. */
export function formatTime(ms) {
  if (!isKnown(ms)) {
    return NO_VALUE;
  }
  const date = new Date(ms);
  const time = date.toLocaleTimeString('en-GB');
  if (date.toDateString() === new Date().toDateString()) {
    return time;
  }
  return `${date.toLocaleDateString('en-GB', { day: 'numeric', month: 'short' })} ${time}`;
}

/** Formats a time as the value of an input of the type `datetime-local`. */
export function toLocalTime(ms) {
  const zoneOffsetMs = new Date(ms).getTimezoneOffset() * 60000;
  return new Date(ms - zoneOffsetMs).toJSON()?.slice(0, 19);
}

/**
 * Converts between a number and the text that a user writes for it in a form. `format` is exact, so
 * that saving a form does not change what the user has left alone. An empty text stands for null,
 * and `parse` returns NaN for a wrong one.
 */
function quantity(units, example) {
  const sizes = new Map(Object.entries(units));
  return {
    example,

    format(value) {
      if (!isKnown(value)) {
        return '';
      }
      if (value === 0) {
        return '0';
      }
      const [unit, size] = [...sizes].find(([, size]) => value % size === 0) ?? [];
      return `${value / size}${unit}`;
    },

    parse(text) {
      if (!text.trim()) {
        return null;
      }
      const [, digits, unit] = text.trim().match(/^(\d+(?:\.\d+)?) *([a-z]*)$/i) ?? [];
      const number = Number(digits);
      if (number === 0) {
        return 0;
      }
      const value = number * sizes.get(unit);
      // Rounding could turn a small limit into 0, which stands for none.
      return Number.isSafeInteger(value) ? value : NaN;
    },
  };
}

/** Milliseconds, bytes, and whole numbers. */
export const DURATION = quantity(
  { d: 86400000, h: 3600000, m: 60000, s: 1000, ms: 1 },
  'a duration, as in 30s, 5m, 12h or 7d',
);
export const SIZE = quantity(
  { TiB: 2 ** 40, GiB: 2 ** 30, MiB: 2 ** 20, KiB: 2 ** 10, B: 1 },
  'a size, as in 500MiB or 20GiB',
);
export const COUNT = quantity({ '': 1 }, 'a whole number');
