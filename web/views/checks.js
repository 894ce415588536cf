// Checks and heartbeats: their list, and the page of each.

import { alertList } from '../components/alert_list.js';
import { pollQuery, queryChart } from '../components/chart.js';
import { checkButton } from '../components/check_form.js';
import { confirmButton } from '../components/dialog.js';
import { copyBox } from '../components/form.js';
import {
  badge,
  buttons,
  card,
  emptyState,
  filterBySearch,
  heading,
  link,
  muted,
  output,
  properties,
  searchInput,
  small,
  whenLoaded,
} from '../components/layout.js';
import { silenceFormButton, UNREADABLE_CHECKS } from '../components/silence_form.js';
import { table } from '../components/table.js';
import { LAST_DAY, pollRange, selectedRange, timeRangePicker } from '../components/time_range.js';
import { changeSetting, get, loadSettings, urlOf } from '../lib/api.js';
import { el } from '../lib/dom.js';
import { formatCompact, formatDuration, formatTime, pluralize } from '../lib/format.js';
import { entityLink } from '../lib/overview.js';
import { may, now, pollAlerts } from '../lib/session.js';
import { linkTo, poll } from '../lib/view_state.js';

const CHECKS_INTERVAL_MS = 4000;
const UPTIME_BARS = 48;
// The series of stored checks, and those of the checks in the labels of containers.
const JOBS = 'job=~"check|container-check"';
// The order is that of the list.
const LEVELS = { down: 'critical', unknown: 'warning', waiting: 'off', up: 'ok' };

const pollChecks = () => poll('checks', null, () => get('api/checks'), CHECKS_INTERVAL_MS);
const isOfContainer = ({ name }) => name.includes('@');

/**
 * Returns the bars of each check by its name. A bar has the `time` of its beginning, and the `share`
 * of the probes that succeeded on the host with the most, unless there was none.
 */
async function loadUptime(selector, { from, to }) {
  const stepSeconds = Math.ceil((to - from) / UPTIME_BARS / 1000);
  const start = Math.floor(to / 1000) - (UPTIME_BARS - 1) * stepSeconds;
  const { data } = await get('api/v1/query_range', {
    query: `max by (check) (avg_over_time(probe_success{${selector}}[${stepSeconds}s]))`,
    start,
    end: Math.floor(to / 1000),
    step: stepSeconds,
  });

  function toBars(values) {
    const shares = new Map(values.map(([seconds, share]) => [seconds, Number(share)]));
    return Array.from({ length: UPTIME_BARS }, (_, index) => {
      const end = start + index * stepSeconds;
      return { time: (end - stepSeconds) * 1000, share: shares.get(end) };
    });
  }

  return new Map(data.result.map(({ metric, values }) => [metric.check, toBars(values)]));
}

function pollUptime(selector, range) {
  const load = (bounds) => loadUptime(selector, bounds);
  return pollRange('uptime', selector, range, load, CHECKS_INTERVAL_MS);
}

// It is rounded down, so that only a check without a failure has 100%.
const formatUptime = (share) => `${Math.floor(share * 10000) / 100}%`;

function barLevel(share) {
  if (share === undefined) {
    return 'off';
  }
  if (share === 1) {
    return 'ok';
  }
  return share >= 0.9 ? 'warning' : 'critical';
}

/** Times without a result do not count. */
function uptimeBars(bars) {
  const shares = (bars ?? []).map(({ share }) => share).filter((share) => share !== undefined);
  if (shares.length === 0) {
    return null;
  }

  const mean = shares.reduce((sum, share) => sum + share) / shares.length;
  const drawBar = ({ time, share }) =>
    el('i', {
      'data-level': barLevel(share),
      title: `From ${formatTime(time)}: ${share === undefined ? 'no result' : formatUptime(share)}`,
    });
  return el(
    'div',
    { class: 'uptime' },
    el('span', { 'aria-hidden': 'true' }, bars.map(drawBar)),
    el('b', {}, formatUptime(mean)),
  );
}

const formatLatency = (seconds) => `${formatCompact(seconds * 1000)} ms`;

function latencyOf({ results }) {
  const durations = results
    .filter(({ state }) => state === 'up')
    .map((result) => result.duration_seconds);
  return durations.length > 0 && formatLatency(Math.min(...durations));
}

function certificateCell({ certificate }) {
  if (!certificate) {
    return null;
  }
  const days = certificate.days_left;
  if (days < 0) {
    return badge('critical', 'expired');
  }
  const text = `${pluralize(days, 'day')} left`;
  return certificate.is_expiring ? badge('warning', text) : text;
}

function stateCell({ state, reason, heartbeat = null }) {
  const isRunning = state !== 'down' && heartbeat?.running_since_ms;
  return [badge(LEVELS[state], isRunning ? 'running' : state), small(reason)];
}

function lastRunOf({ heartbeat }) {
  const finished = heartbeat?.finished_ms;
  return heartbeat && (finished ? `${formatDuration(now() - finished)} ago` : 'never');
}

function checkColumns(...others) {
  const nameCell = ({ name, target }) => [link(linkTo(['checks', name]), name), small(target)];
  return [
    { title: 'Check', cell: nameCell, className: 'name' },
    { title: 'State', cell: stateCell, className: 'text' },
    ...others,
  ];
}

function checkTable(name, checks, columns, empty) {
  const order = Object.keys(LEVELS);
  const rows = filterBySearch(checks, (check) => `${check.name} ${check.target} ${check.state}`);
  rows.sort((a, b) => order.indexOf(a.state) - order.indexOf(b.state));
  return table({
    name,
    rows,
    columns,
    key: (check) => check.name,
    level: ({ state }) => state === 'down' && 'critical',
    empty: checks.length > 0 ? 'Nothing matches.' : empty,
  });
}

function probesCard(probes) {
  const uptime = probes.length > 0 ? pollUptime(JOBS, { last: LAST_DAY }).value : undefined;
  const columns = checkColumns(
    { title: 'Last 24 hours', cell: ({ name }) => uptimeBars(uptime?.get(name)) },
    { title: 'Latency', cell: latencyOf, className: 'num' },
    { title: 'Certificate', cell: certificateCell, className: 'num' },
  );
  const empty =
    'No check yet. A check tells you when a site or a port is down, or a certificate expires.';
  return card(
    ['Sites and services', may('admin') && checkButton('http')],
    checkTable('probes', probes, columns, empty),
  );
}

function heartbeatsCard(heartbeats) {
  const deadlineCell = ({ heartbeat }) => formatTime(heartbeat?.deadline_ms);
  const columns = checkColumns(
    { title: 'Last run', cell: lastRunOf, className: 'num' },
    { title: 'Late after', cell: deadlineCell, className: 'num' },
  );
  const empty = 'No heartbeat yet. A heartbeat tells you when a cron job fails or does not run.';
  return card(
    ['Cron jobs', may('admin') && checkButton('heartbeat')],
    checkTable('heartbeats', heartbeats, columns, empty),
  );
}

function hostsCard(check) {
  const hostCell = ({ host }) => link(entityLink({ host }), host);
  const latencyCell = (result) => latencyOf({ results: [result] });
  const expiry = check.certificate && [
    certificateCell(check),
    ` (${formatTime(check.certificate.expires_ms)})`,
  ];
  return card(
    'Last results',
    table({
      name: 'results',
      rows: check.results,
      empty: check.reason,
      columns: [
        { title: 'From', cell: hostCell, className: 'name' },
        { title: 'State', cell: stateCell, className: 'text' },
        { title: 'Latency', cell: latencyCell, className: 'num' },
      ],
    }),
    expiry && properties([['Certificate', expiry]]),
  );
}

function probeCards(check) {
  const range = selectedRange(LAST_DAY);
  const selector = `${JOBS}, check=${JSON.stringify(check.name)}`;
  const latency = `max by (host) (probe_duration_seconds{${selector}})`;
  const bars = (uptime) => uptimeBars(uptime.get(check.name)) ?? muted('No result in this time.');
  return [
    hostsCard(check),
    timeRangePicker(range),
    card('Uptime', whenLoaded(pollUptime(selector, range), bars)),
    queryChart('Latency', pollQuery('latency', latency, range), { format: formatLatency }),
  ];
}

function pingCard(path) {
  const url = urlOf(path.slice(1));
  return card(
    'Report from the job',
    copyBox('The URL. Whoever has it can report for this job, and nothing else.', url),
    copyBox(
      'After a command, this reports its exit code:',
      `curl -fsS -m 10 --retry 5 -o /dev/null ${url}/$?`,
    ),
    muted(
      'Add /start when the job begins, and /fail when it fails. The end of a request’s body is quoted in the alert. Programs that support Healthchecks take the URL as it is.',
    ),
  );
}

function heartbeatCards(check) {
  const { heartbeat } = check;
  const runningSince = heartbeat?.running_since_ms;
  return [
    card(
      'Runs',
      properties([
        ['State', stateCell(check)],
        ['Last run', lastRunOf(check)],
        ['Running since', runningSince && formatTime(runningSince)],
        ['Late after', heartbeat && formatTime(heartbeat.deadline_ms)],
      ]),
      heartbeat?.output && output(heartbeat.output),
    ),
    heartbeat?.ping_path && pingCard(heartbeat.ping_path),
  ];
}

function settingButtons(check) {
  const settings = poll('settings', null, () => loadSettings('checks'), CHECKS_INTERVAL_MS);
  const setting = settings.value?.find(({ name }) => name === check.name);
  if (!setting) {
    return null;
  }

  async function remove() {
    await changeSetting('checks', setting);
    location.hash = '#/checks';
  }

  const consequence =
    check.type === 'heartbeat' ? 'Its URL stops working.' : 'Its history is kept.';
  const prompt = `Delete the check ${check.name}? ${consequence}`;
  return buttons(checkButton(check.type, setting), confirmButton('Delete', prompt, remove));
}

function checkCards(checks, name) {
  const unreadable = checks.find((check) => check.name === UNREADABLE_CHECKS);
  if (unreadable && isOfContainer({ name })) {
    return emptyState('The state of this check is not known', muted(unreadable.reason));
  }

  const check = checks.find((other) => other.name === name);
  if (!check) {
    return emptyState(
      'There is no such check',
      muted('It was deleted, or its container has stopped.'),
    );
  }

  const isOwn = ({ topic }) =>
    topic.startsWith('cluster/checks/') && topic.endsWith(`/${check.name}`);
  const alerts = pollAlerts().value?.firing.filter(isOwn) ?? [];
  const controls = may('admin') && !isOfContainer(check) && settingButtons(check);
  return [
    el(
      'div',
      { class: 'heading', key: 'target' },
      muted(`${check.type} · ${check.target}`),
      controls,
    ),
    alerts.length > 0 && card('Firing alerts', alertList(alerts)),
    check.type === 'heartbeat' ? heartbeatCards(check) : probeCards(check),
  ];
}

export function checksView(name) {
  if (name) {
    const draw = ({ checks }) => checkCards(checks, name);
    const silence =
      name !== UNREADABLE_CHECKS && silenceFormButton('Silence', { scope: 'check', check: name });
    return [heading(name, link('#/checks', 'All checks'), silence), whenLoaded(pollChecks(), draw)];
  }

  const draw = ({ checks }) => [
    probesCard(checks.filter(({ type }) => type !== 'heartbeat')),
    heartbeatsCard(checks.filter(({ type }) => type === 'heartbeat')),
  ];
  return [heading('Checks', searchInput('Filter checks')), whenLoaded(pollChecks(), draw)];
}
