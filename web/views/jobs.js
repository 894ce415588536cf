// The view of jobs: the state and the progress of each, and the server with its workers.
//
// The records are described in `crates/protocol/src/jobs/records.rs`. They hold lists, which `records.js` drops, so
// each field is checked here.

import { CLI } from '../generated/settings.js';
import { get } from '../lib/api.js';
import { badge, el, setText, table } from '../lib/dom.js';
import { NO_VALUE, formatCount, formatDuration } from '../lib/format.js';
import { isNumber } from '../lib/records.js';
import { countCell, fillTable } from './queues.js';

const POLL_INTERVAL_MS = 2000;
// How long a server counts as present after its lease has expired. See `JobsServerLease::GRACE_MS`.
const LEASE_GRACE_MS = 5000;
// The maximum number of stages that a row lists, and the maximum length of a text. More would hide the other jobs.
const MAX_STAGES = 12;
const MAX_TEXT_LENGTH = 600;
const STATE_KINDS = new Map([['running', 'busy'], ['done', 'good'], ['failed', 'bad'], ['stopped', 'off']]);
// A command is offered only for a name that is safe in a shell. See `check_name` in `crates/protocol/src/jobs/job.rs`.
const SAFE_NAME = /^[\w-]+$/;

const asText = (value) => (typeof value === 'string' ? value.slice(0, MAX_TEXT_LENGTH) : '');
const asObjects = (value) => (Array.isArray(value) ? value.filter((item) => item !== null && typeof item === 'object') : []);
const isLive = (lease, now) => [lease?.ts, lease?.valid_ms].every(isNumber)
  && lease.valid_ms > 0 && now < lease.ts + lease.valid_ms + LEASE_GRACE_MS;

export class JobsView {
  constructor(store) {
    this.store = store;
    this.title = 'Jobs';
    this.isLoading = false;
    this.statusLine = el('p', { class: 'message', role: 'status', hidden: true });
    this.empty = el('section', { class: 'empty card', hidden: true },
      el('h2', {}, 'No jobs yet'),
      el('p', { class: 'muted' },
        'A job computes a result from records or files, with SQL or with your own programs. It is defined in a file:'),
      el('pre', {}, el('code', {}, `${CLI} job run FILE.toml`)),
      el('p', { class: 'muted' }, 'A server keeps jobs running, and distributes their tasks to workers:'),
      el('pre', {}, el('code', {}, 'aklight-jobs server')));
    this.jobs = table(['Job', 'State', 'Progress', 'Runs', 'Rows', 'Retries', 'Dead letters', 'Last result', 'Error']);
    this.workers = table(['Worker', 'Score', 'Busy', 'Done', 'Failed']);
    this.jobsNote = el('p', { class: 'muted' });
    this.workersNote = el('p', { class: 'muted' });
    this.server = el('p', { class: 'server' });
    this.body = el('div', { class: 'stack-large', hidden: true },
      el('section', { class: 'card padded jobs' }, el('h2', {}, 'Jobs'), this.jobs.root, this.jobsNote),
      el('section', { class: 'card padded workers' }, el('h2', {}, 'Server and workers'),
        this.server, this.workers.root, this.workersNote));
    this.root = el('div', {}, el('h1', { class: 'visually-hidden' }, 'Jobs'), this.statusLine, this.empty, this.body);
    this.load();
    this.timer = setInterval(() => this.isLoading || this.load(), POLL_INTERVAL_MS);
  }

  async load() {
    this.isLoading = true;
    try {
      await this.store.clockReady;
      const [{ records }, server] = await Promise.all([get('api/last', { match: 'jobs/status/+' }), this.loadServer()]);
      this.statusLine.hidden = true;
      this.render(records.filter(({ payload }) => STATE_KINDS.has(payload?.state)), server);
    } catch (error) {
      setText(this.statusLine, `${error.isForbidden ? 'Access denied' : 'Update failed'}: ${error.message}`);
      this.statusLine.hidden = false;
    }
    this.isLoading = false;
  }

  /** Returns the lease, if a server is present. An account may see jobs without the permission to read the lease. */
  async loadServer() {
    try {
      const lease = (await get('api/last', { match: 'jobs/server' })).records[0]?.payload;
      return isLive(lease, this.store.now()) ? { lease } : { isAbsent: true };
    } catch (error) {
      if (!error.isForbidden) throw error;
      return { denial: `Access denied: ${error.message}` };
    }
  }

  render(jobs, { lease = null, isAbsent = false, denial = null }) {
    this.body.hidden = jobs.length === 0 && !lease;
    this.empty.hidden = !this.body.hidden;
    fillTable(this.jobs, this.jobsNote, jobs, (job) => jobRow(job, isAbsent, this.store.now()),
      `No jobs yet. Start one with: ${CLI} job run FILE.toml`);
    this.server.hidden = !lease;
    this.server.replaceChildren(badge('good', asText(lease?.server)),
      el('span', { class: 'muted' }, ` · running queries: ${formatCount(lease?.queries)}`));
    const emptyText = lease ? 'No workers running.'
      : denial ?? 'No jobs server running. Start one with: aklight-jobs server';
    fillTable(this.workers, this.workersNote, asObjects(lease?.workers), workerRow, emptyText);
  }

  update() {}

  dispose() { clearInterval(this.timer); }
}

/** Returns a bar that is filled to a fraction from 0 to 1. */
function meter(fraction) {
  const inner = el('i');
  // The content security policy forbids the attribute `style`, but not the property.
  inner.style.width = `${Math.min(100, Math.max(0, fraction * 100))}%`;
  return el('span', { class: 'meter', 'aria-hidden': 'true' }, inner);
}

function renderProgress(rawStages) {
  const stages = asObjects(rawStages).filter(({ tasks, done }) => isNumber(tasks) && isNumber(done));
  const [done, tasks] = ['done', 'tasks'].map((field) => stages.reduce((sum, stage) => sum + stage[field], 0));
  if (tasks <= 0) return NO_VALUE;
  const stageTexts = stages.slice(0, MAX_STAGES).map((stage) => `${formatCount(stage.done)}/${formatCount(stage.tasks)}`);
  if (stages.length > MAX_STAGES) stageTexts.push('…');
  return [`${formatCount(done)} of ${formatCount(tasks)} tasks`, meter(done / tasks),
    stages.length > 1 ? el('small', {}, `stages: ${stageTexts.join(' · ')}`) : null];
}

function jobRow({ topic, payload }, hasNoServer, now) {
  const { state, stages, runs, rows, retries, dead, answer_ts: resultTime, error } = payload;
  const name = topic.split('/')[2];
  const isOrphan = state === 'running' && hasNoServer;
  const hint = el('small', {}, el('code', {}, SAFE_NAME.test(name) ? `${CLI} job dead-letters ${name}` : `${CLI} job dead-letters`));
  return el('tr', {}, el('th', { scope: 'row' }, name),
    el('td', {}, badge(isOrphan ? 'warn' : STATE_KINDS.get(state), state),
      isOrphan ? el('small', {}, 'no server running') : null),
    el('td', { class: 'progress' }, renderProgress(stages)), countCell(runs), countCell(rows), countCell(retries),
    isNumber(dead) && dead > 0 ? el('td', {}, badge('warn', formatCount(dead)), hint) : countCell(dead),
    el('td', { class: 'num' }, isNumber(resultTime) ? `${formatDuration(now - resultTime)} ago` : NO_VALUE),
    el('td', { class: 'reason' }, asText(error) || NO_VALUE));
}

function workerRow({ name, score, busy, slots, done, failed }) {
  return el('tr', {}, el('th', { scope: 'row' }, asText(name)),
    el('td', { class: 'progress' }, formatCount(score), isNumber(score) ? meter(score / 100) : null),
    el('td', { class: 'num' }, `${formatCount(busy)} of ${formatCount(slots)}`), countCell(done), countCell(failed));
}
