// The view of jobs: the state and the progress of each, and the server with its workers.
//
// The records are described in `crates/protocol/src/jobs/records.rs`. They hold lists, which
// `records.js` drops, so each field is checked here.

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
  output,
  small,
  warningNotice,
  whenLoaded,
} from '../components/layout.js';
import { actionButton } from '../components/status_message.js';
import { countCell, table } from '../components/table.js';
import { CLI } from '../generated/settings.js';
import { get, send } from '../lib/api.js';
import { el } from '../lib/dom.js';
import { formatCount, formatDuration, NO_VALUE } from '../lib/format.js';
import { isNumber } from '../lib/records.js';
import { may, now } from '../lib/session.js';
import { poll } from '../lib/view_state.js';
import { messageBody } from './topics.js';

export const JOB_COMMANDS = 'jobs/orders';
// How long a server counts as present after its lease has expired. See `JobsServerLease::GRACE_MS`.
const LEASE_GRACE_MS = 5000;
// The maximum number of stages that a row lists, and the maximum length of a text. More would hide
// the other jobs.
const MAX_STAGES = 12;
const MAX_TEXT_LENGTH = 600;
const STATE_LEVELS = new Map([
  ['failed', 'critical'],
  ['running', 'info'],
  ['stopped', 'off'],
  ['done', 'ok'],
]);

const asText = (value) => (typeof value === 'string' ? value.slice(0, MAX_TEXT_LENGTH) : '');

function asObjects(value) {
  return Array.isArray(value)
    ? value.filter((item) => item !== null && typeof item === 'object')
    : [];
}

async function loadLease() {
  const { records } = await get('api/last', { match: 'jobs/server' });
  const lease = records[0]?.payload;
  const isValid = isNumber(lease?.ts) && isNumber(lease.valid_ms) && lease.valid_ms > 0;
  return isValid && now() < lease.ts + lease.valid_ms + LEASE_GRACE_MS ? lease : null;
}

/** Polls the lease of the jobs server. It is null if none is running. */
export function pollJobsServer() {
  return poll('server', null, loadLease);
}

export function noJobsServer() {
  return muted(
    'No jobs server is running. With deploy/single.yml, add COMPOSE_PROFILES=jobs to deploy/.env; otherwise start “aklight-jobs server”.',
  );
}

function progressOf(job) {
  const stages = asObjects(job.stages).filter(
    ({ tasks, done }) => isNumber(tasks) && isNumber(done),
  );
  const doneTasks = stages.reduce((sum, stage) => sum + stage.done, 0);
  const tasks = stages.reduce((sum, stage) => sum + stage.tasks, 0);
  if (tasks <= 0) {
    return NO_VALUE;
  }

  const stageTexts = stages
    .slice(0, MAX_STAGES)
    .map((stage) => `${formatCount(stage.done)}/${formatCount(stage.tasks)}`);
  const stageList = small(`stages: ${stageTexts.join(' · ')}`, stages.length > MAX_STAGES && ' …');
  return [
    `${formatCount(doneTasks)} of ${formatCount(tasks)} tasks`,
    meter((100 * doneTasks) / tasks, null),
    stages.length > 1 && stageList,
  ];
}

const jobPath = (name) => `jobs/${encodeURIComponent(name)}`;

/** Sends a command for a job, and returns the broker's confirmation as a sentence. */
async function sendCommand(name, command) {
  const { done } = await send('POST', `${jobPath(name)}/${command}`, {});
  return `${done.replace(/^t/, 'T')}.`;
}

async function showFailures(name) {
  const failures = await get(`${jobPath(name)}/failures`);
  const deadLetters = table({
    name: 'job-failures',
    rows: failures.dead_letters,
    pageRows: Infinity,
    empty: 'No dead letters.',
    columns: [
      { title: 'Input', cell: ({ record }) => messageBody(record), className: 'text' },
      {
        title: 'Error',
        cell: ({ error, command }) => [messageBody(error), small(command)],
        className: 'text',
      },
    ],
  });
  const error = failures.error && output(failures.error);
  const notice =
    failures.is_truncated &&
    warningNotice(`This list may be incomplete. See also: ${CLI} job dead-letters ${name}`);
  infoDialog(`Failures of ${name}`, error, notice, deadLetters);
}

function jobButtons({ name, state, dead, error }) {
  const controls = [];
  if (dead > 0 || error) {
    controls.push(actionButton('Failures', () => showFailures(name)));
  }
  if (may('write', JOB_COMMANDS)) {
    if (state === 'running') {
      const prompt = `Stop the job ${name}? Its current run is discarded.`;
      controls.push(confirmButton('Stop', prompt, () => sendCommand(name, 'stop')));
    }
    if (dead > 0 || state === 'failed' || state === 'stopped') {
      controls.push(actionButton('Retry', () => sendCommand(name, 'retry')));
    }
  }
  return buttons(controls);
}

function stateCell(state, hasNoServer) {
  if (state === 'running' && hasNoServer) {
    return [badge('warning', state), small('no server running')];
  }
  return badge(STATE_LEVELS.get(state), state);
}

function deadLettersCell({ dead }) {
  return isNumber(dead) && dead > 0 ? badge('warning', formatCount(dead)) : countCell(dead);
}

function lastResultCell({ result_ts: time }) {
  return isNumber(time) ? `${formatDuration(now() - time)} ago` : NO_VALUE;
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
      { title: 'Job', cell: ({ name, error }) => [name, small(asText(error))], className: 'name' },
      { title: 'State', cell: ({ state }) => stateCell(state, hasNoServer) },
      { title: 'Progress', cell: progressOf, className: 'usage' },
      { title: 'Runs', cell: ({ runs }) => countCell(runs), className: 'num' },
      { title: 'Rows', cell: ({ rows }) => countCell(rows), className: 'num' },
      { title: 'Retries', cell: ({ retries }) => countCell(retries), className: 'num' },
      { title: 'Dead letters', cell: deadLettersCell, className: 'num' },
      { title: 'Last result', cell: lastResultCell, className: 'num' },
      { title: '', cell: jobButtons },
    ],
  });
}

function workerTable(workers) {
  return table({
    name: 'workers',
    rows: workers,
    empty: 'No workers running. The server runs all tasks itself.',
    columns: [
      { title: 'Worker', cell: ({ name }) => asText(name) },
      {
        title: 'Score',
        cell: ({ score }) => [formatCount(score), meter(score, null)],
        className: 'usage',
      },
      {
        title: 'Busy',
        cell: ({ busy, slots }) => `${formatCount(busy)} of ${formatCount(slots)}`,
        className: 'num',
      },
      { title: 'Done', cell: ({ done }) => countCell(done), className: 'num' },
      { title: 'Failed', cell: ({ failed }) => countCell(failed), className: 'num' },
    ],
  });
}

function serverStatus(lease) {
  if (!lease) {
    return noJobsServer();
  }
  const summary = `${asText(lease.server)} · running queries: ${formatCount(lease.queries)}`;
  return [el('p', {}, badge('ok', summary)), workerTable(asObjects(lease.workers))];
}

async function loadJobs() {
  const { records } = await get('api/last', { match: 'jobs/status/+' });
  return records
    .filter(({ payload }) => STATE_LEVELS.has(payload?.state))
    .map(({ topic, payload }) => ({ ...payload, name: topic.split('/')[2] }));
}

function jobCards(jobs, server) {
  const hasNoServer = server.value === null;
  if (jobs.length === 0 && hasNoServer) {
    return emptyState(
      'No jobs yet',
      muted(
        'A job computes a result from messages or files, with SQL or with your own programs. It is defined in a file:',
      ),
      code(`${CLI} job run FILE.toml`),
      noJobsServer(),
    );
  }
  return [
    card('All jobs', jobTable(jobs, hasNoServer)),
    card('Server and workers', whenLoaded(server, serverStatus)),
  ];
}

export function jobsView() {
  const server = pollJobsServer();
  const poller = poll('jobs', null, loadJobs);
  return [heading('Jobs'), whenLoaded(poller, (jobs) => jobCards(jobs, server))];
}
