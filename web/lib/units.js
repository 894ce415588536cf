// Finds the unit of a PromQL expression from the names of its metrics, which end in their unit by
// the conventions of Prometheus ("Metric and label naming" in its documentation).

import { formatBytes, formatCompact, formatPercent, formatRate, formatSeconds } from './format.js';

const PLAIN = { format: formatCompact };
const BYTES = { format: formatBytes, binary: true, minScale: 4 };
const UNITS = {
  bytes: BYTES,
  seconds: { format: formatSeconds },
  milliseconds: { format: (ms) => formatSeconds(ms / 1000) },
  percent: { format: formatPercent, minScale: 1 },
  ratio: { format: (ratio) => formatPercent(100 * ratio), minScale: 0.01 },
  celsius: { format: (degrees) => `${formatCompact(degrees)} °C` },
};

// Texts, comments, matchers, ranges, offsets and lists of labels.
const WITHOUT_UNIT =
  /"(\\.|[^"\\])*"|'(\\.|[^'\\])*'|`[^`]*`|#.*|\[[^\]]*\]|\boffset\s+\S+|\b(by|without|on|ignoring|group_left|group_right)\s*\([^)]*\)/g;
const KEYWORDS = new Set(['and', 'or', 'unless', 'group_left', 'group_right']);
// Their result has the unit of their argument.
const SAME_UNIT =
  /^((sum|avg|min|max|last|quantile|stddev)(_over_time)?|topk|bottomk|increase|i?delta|abs|ceil|floor|round|clamp(_min|_max)?|sort(_desc)?|label_(replace|join)|predict_linear|histogram_quantile)$/;
const PER_SECOND = /^(i?rate|deriv)$/;
// These are points in time, not durations.
const TIMESTAMP = /_(time|timestamp)_seconds$/;

/** Returns the last word of a metric's name, apart from the suffixes of its type. */
function unitName(metric, isQuantile) {
  if (TIMESTAMP.test(metric)) {
    return '';
  }
  const suffix = isQuantile ? /_bucket$/ : /_(total|sum)$/;
  return metric.replace(suffix, '').split('_').at(-1);
}

/**
 * Returns the options of `chart` for the unit of an expression. If the expression computes anything
 * whose unit is not certain, its values are plain numbers.
 *
 * @returns {{format: (value: number) => string, binary?: boolean, minScale?: number}}
 */
export function unitOf(expr) {
  const text = expr.replace(WITHOUT_UNIT, '').replace(/\{[^}]*\}/g, '');
  const functions = [];
  const metrics = [];
  for (const [, name, parenthesis] of text.matchAll(/\b([a-z_][\w:]*)\s*(\()?/gi)) {
    if (!KEYWORDS.has(name)) {
      (parenthesis ? functions : metrics).push(name);
    }
  }

  const isQuantile = functions.includes('histogram_quantile');
  const names = new Set(metrics.map((metric) => unitName(metric, isQuantile)));
  const isKnown = (name) => SAME_UNIT.test(name) || PER_SECOND.test(name);
  if (names.size !== 1 || /[*/%^]/.test(text) || !functions.every(isKnown)) {
    return PLAIN;
  }

  const [name] = names;
  const unit = Object.hasOwn(UNITS, name) ? UNITS[name] : PLAIN;
  if (isQuantile || !functions.some((name) => PER_SECOND.test(name))) {
    return unit;
  }
  return unit === BYTES ? { format: formatRate, minScale: 4 } : PLAIN;
}
