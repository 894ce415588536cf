// The hosts and the containers of `api/overview`.

import { get } from './api.js';
import { clockOffsetOf, parseRecords, validFields } from './records.js';
import { decodeLevel } from './topics.js';
import { linkTo } from './view_state.js';

export const PROJECT_LABEL = 'com.docker.compose.project';

const CLOCK_STEP_MS = 10000;

// A file system counts as unmounted if it has no sample for this time and three of its intervals.
const UNMOUNTED_AFTER_MS = 60000;
const DEFAULT_INTERVAL_MS = 5000;

/**
 * A host or a container. It also has the fields that `MonitoredEntity` in crates/http describes.
 */
class Entity {
  constructor(item) {
    Object.assign(this, item);
    this.name = decodeLevel(item.container || item.host);
    this.key = `${item.host}/${item.container}`;
    this.metrics = new Map(
      Object.entries(item.metrics).map(([name, payload]) => [name, validFields(payload)]),
    );
    this.info = this.metrics.get('info') ?? {};
    const alertRecords = item.alerts.map((payload) => ({ topic: 'alerts', time: 0, payload }));
    this.alerts = parseRecords(alertRecords).map(({ payload }) => payload);

    const newest =
      this.metrics.get(item.container ? 'state' : 'cpu') ?? this.metrics.get('memory') ?? {};
    // It is rounded, so that it does not change with the delay of each record.
    this.clockOffset =
      Math.round(clockOffsetOf(newest, newest.time) / CLOCK_STEP_MS) * CLOCK_STEP_MS;
    this.isStale = ['stale', 'down'].includes(item.state);
    this.isRunning = !this.isStale && this.metrics.get('state')?.value !== 0;
  }

  /** Returns the newest value of a field, if it is a number. */
  number(metric, field = 'value') {
    const value = this.metrics.get(metric)?.[field];
    return typeof value === 'number' ? value : undefined;
  }

  /** Returns the same, unless the entity no longer runs. */
  current(metric, field = 'value') {
    return this.isRunning ? this.number(metric, field) : undefined;
  }

  /**
   * The number of a host's CPUs. Samples are in percent of one, and a host is shown in percent of
   * all.
   */
  get cpus() {
    return this.number('cpu', 'limit_cpus') || this.number('cpu', 'cpus') || 1;
  }

  /**
   * The file systems of a host, the fullest first. One that is no longer measured was unmounted.
   */
  get fileSystems() {
    const newest = this.number('cpu', 'time') ?? 0;
    const fileSystems = [];
    for (const [metric, sample] of this.metrics) {
      const { time = 0, interval_ms: intervalMs = DEFAULT_INTERVAL_MS } = sample;
      const isMounted =
        sample.fs_used_percent !== undefined && newest - time < UNMOUNTED_AFTER_MS + 3 * intervalMs;
      if (/^disk($|\/fs\/)/.test(metric) && isMounted) {
        fileSystems.push(toFileSystem(metric, sample));
      }
    }
    return fileSystems.sort((a, b) => b.usedPercent - a.usedPercent);
  }
}

function toFileSystem(metric, sample) {
  return {
    metric,
    mount: sample.mount ?? '/',
    type: sample.type,
    usedPercent: sample.fs_used_percent,
    inodesPercent: sample.fs_inodes_percent,
    isReadOnly: Boolean(sample.fs_read_only),
    bytes: sample.fs_bytes ?? sample.bytes,
    limitBytes: sample.fs_limit_bytes ?? sample.limit_bytes,
  };
}

/** Returns the link to the view of a host, or of one of its containers. */
export function entityLink({ host, container = '' }, parameters = {}) {
  return linkTo(container ? ['c', host, container] : ['h', host], parameters);
}

function parseEntityList(list) {
  return {
    ...list,
    items: list.items.map((item) => new Entity(item)),
    matching: Object.values(list.levels).reduce((sum, count) => sum + count, 0),
  };
}

/**
 * Returns `hosts` and `containers`, each with `items`, `levels`, `total`, and the number that are
 * `matching`; and the number of `running` containers.
 */
export async function loadOverview(parameters) {
  const { hosts, containers, running } = await get('api/overview', parameters);
  return { hosts: parseEntityList(hosts), containers: parseEntityList(containers), running };
}
