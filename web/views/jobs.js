// The view of jobs: the state and the progress of each, and the server with its workers.
//
// The records are described in `crates/protocol/src/jobs/records.rs`. They hold lists, which `records.js` drops, so
// each field is checked here.

import { confirmButton, infoDialog } from '../components/dialog.js';
import {
  badge,
  buttons,
  card,
  code,
  emptyState,
  heading,
  meter,
  muted,
  small,
  whenLoaded,
} from '../components/layout.js';
import { actionButton } from '../components/status_message.js';
import { countCell, table } from '../components/table.js';
import { CLI } from '../generated/settings.js';
import { get, send } from '../lib/api.js';
import { el } from '../lib/dom.js';
import { NO_VALUE, formatCount, formatDuration } from '../lib/format.js';
import { isNumber } from '../lib/records.js';
import { may, now } from '../lib/session.js';
import { poll } from '../lib/view_state.js';
import { messageBody } from './topics.js';

export const JOB_COMMANDS = 'jobs/orders';
// How long a server counts as present after its lease has expired. See `JobsServerLease::GRACE_MS`.
const LEASE_GRACE_MS = 5000;
// The maximum number of stages that a row lists, and the maximum length of a text. More would hide the other jobs.
const MAX_STAGES = 12;
const MAX_TEXT_LENGTH = 600;
const STATE_LEVELS = new Map([
  ['failed', 'critical'],
  ['running', 'info'],
  ['stopped', 'off'],
  ['done', 'ok'],
]);

const asText = (value) => (typeof value === 'string' ? value.slice(0, MAX_TEXT_LENGTH) : '');
const asObjects = (value) =>
  Array.isArray(value) ? value.filter((item) => item !== null && typeof item === 'object') : [];

/** Polls the lease of the jobs server. It is null if none is running. */
export function pollJobsServer() {
  return poll('server', null, async () => {
    const lease = (await get('api/last', { match: 'jobs/server' })).records[0]?.payload;
    return [lease?.ts, lease?.valid_ms].every(isNumber) &&
      lease.valid_ms > 0 &&
      now() < lease.ts + lease.valid_ms + LEASE_GRACE_MS
      ? lease
      : null;
  });
}

export const noJobsServer = () =>
  muted(
    'No jobs server is running. With deploy/single.yml, add COMPOSE_PROFILES=jobs to deploy/.env; otherwise start “aklight-jobs server”.',
  );

function progressOf({ stages: rawStages }) {
  const stages = asObjects(rawStages).filter(
    ({ tasks, done }) => isNumber(tasks) && isNumber(done),
  );
  const [done, tasks] = ['done', 'tasks'].map((field) =>
    stages.reduce((sum, stage) => sum + stage[field], 0),
  );
  if (tasks <= 0) return NO_VALUE;
  const stageTexts = stages
    .slice(0, MAX_STAGES)
    .map((stage) => `${formatCount(stage.done)}/${formatCount(stage.tasks)}`);
  return [
    `${formatCount(done)} of ${formatCount(tasks)} tasks`,
    meter((100 * done) / tasks, null),
    stages.length > 1 &&
      small(`stages: ${stageTexts.join(' · ')}`, stages.length > MAX_STAGES && ' …'),
  ];
}

function jobButtons({ name, state, dead, error }) {
  const path = `jobs/${encodeURIComponent(name)}`;
  const act = async (action) =>
    `${(await send('POST', `${path}/${action}`, {})).done.replace(/^t/, 'T')}.`;
  async function showFailures() {
    const failures = await get(`${path}/failures`);
    const columns = [
      ['Input', ({ record }) => messageBody(record), 'text'],
      ['Error', (item) => [messageBody(item.error), small(item.command)], 'text'],
    ];
    infoDialog(
      `Failures of ${name}`,
      failures.error && el('pre', { class: 'output', tabindex: 0 }, failures.error),
      table({
        name: 'job-failures',
        rows: failures.dead_letters,
        pageRows: Infinity,
        columns,
        empty: 'No dead letters.',
      }),
    );
  }
  return buttons(
    (dead > 0 || Boolean(error)) && actionButton('Failures', showFailures),
    may('write', JOB_COMMANDS) && [
      state === 'running' &&
        confirmButton('Stop', `Stop the job ${name}? Its current run is discarded.`, () =>
          act('stop'),
        ),
      (dead > 0 || ['failed', 'stopped'].includes(state)) &&
        actionButton('Retry', () => act('retry')),
    ],
  );
}

function jobTable(jobs, hasNoServer) {
  const rank = ({ state }) => [...STATE_LEVELS.keys()].indexOf(state);
  return table({
    name: 'jobs',
    rows: jobs.sort((a, b) => rank(a) - rank(b)),
    key: ({ name }) => name,
    level: ({ state }) => STATE_LEVELS.get(state),
    empty: `No jobs yet. Start one with: ${CLI} job run FILE.toml`,
    columns: [
      ['Job', ({ name, error }) => [name, small(asText(error))], 'name'],
      [
        'State',
        ({ state }) =>
          state === 'running' && hasNoServer
            ? [badge('warning', state), small('no server running')]
            : badge(STATE_LEVELS.get(state), state),
      ],
      ['Progress', progressOf, 'usage'],
      ['Runs', ({ runs }) => countCell(runs), 'num'],
      ['Rows', ({ rows }) => countCell(rows), 'num'],
      ['Retries', ({ retries }) => countCell(retries), 'num'],
      [
        'Dead letters',
        ({ dead }) =>
          isNumber(dead) && dead > 0 ? badge('warning', formatCount(dead)) : countCell(dead),
        'num',
      ],
      [
        'Last result',
        ({ result_ts: time }) =>
          isNumber(time) ? `${formatDuration(now() - time)} ago` : NO_VALUE,
        'num',
      ],
      ['', jobButtons],
    ],
  });
}

function serverStatus(lease) {
  if (!lease) return noJobsServer();
  return [
    el(
      'p',
      {},
      badge('ok', `${asText(lease.server)} · running queries: ${formatCount(lease.queries)}`),
    ),
    table({
      name: 'workers',
      rows: asObjects(lease.workers),
      empty: 'No workers running. The server runs all tasks itself.',
      columns: [
        ['Worker', ({ name }) => asText(name)],
        ['Score', ({ score }) => [formatCount(score), meter(score, null)], 'usage'],
        ['Busy', ({ busy, slots }) => `${formatCount(busy)} of ${formatCount(slots)}`, 'num'],
        ['Done', ({ done }) => countCell(done), 'num'],
        ['Failed', ({ failed }) => countCell(failed), 'num'],
      ],
    }),
  ];
}

export function jobsView() {
  const server = pollJobsServer();
  const jobs = poll('jobs', null, async () =>
    (await get('api/last', { match: 'jobs/status/+' })).records
      .filter(({ payload }) => STATE_LEVELS.has(payload?.state))
      .map(({ topic, payload }) => ({ ...payload, name: topic.split('/')[2] })),
  );
  return [
    heading('Jobs'),
    whenLoaded(jobs, (list) =>
      list.length === 0 && server.value === null
        ? emptyState(
            'No jobs yet',
            muted(
              'A job computes a result from records or files, with SQL or with your own programs. It is defined in a file:',
            ),
            code(`${CLI} job run FILE.toml`),
            noJobsServer(),
          )
        : [
            card('All jobs', jobTable(list, server.value === null)),
            card('Server and workers', whenLoaded(server, serverStatus)),
          ],
    ),
  ];
}
