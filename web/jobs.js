// The view of jobs: the state and the progress of each, and the server with its workers.
//
// The records are described in `crates/protocol/src/jobs/reports.rs`. They hold lists, which `records.js` drops, so each field
// is checked here.

import { get } from './api.js';
import { badge, el, setText, table } from './dom.js';
import { NONE, count, duration } from './format.js';
import { fill, number } from './queues.js';
import { isNumber } from './records.js';
import { CLI } from './settings.js';

const EVERY = 2000;
// How long in milliseconds a server counts as present after its lease has passed. See `Lease::GRACE_MS`.
const GRACE = 5000;
// The maximum number of stages that a row lists, and the maximum length of a text. More would hide the other jobs.
const STAGES = 12;
const LETTERS = 600;
const STATES = new Map([['running', 'busy'], ['done', 'good'], ['failed', 'bad'], ['stopped', 'off']]);
// A command is offered only for a name that is safe in a shell. See `check_name` in `crates/protocol/src/jobs/job.rs`.
const NAME = /^[\w-]+$/;

const text = (value) => (typeof value === 'string' ? value.slice(0, LETTERS) : '');
const list = (value) => (Array.isArray(value) ? value.filter((one) => one !== null && typeof one === 'object') : []);
const isLive = (lease, now) => [lease?.ts, lease?.valid_ms].every(isNumber)
  && lease.valid_ms > 0 && now < lease.ts + lease.valid_ms + GRACE;

export class Jobs {
  constructor(store) {
    Object.assign(this, { store, title: 'Jobs', isLoading: false });
    this.trouble = el('p', { class: 'none', role: 'status', hidden: true });
    this.empty = el('section', { class: 'empty card', hidden: true },
      el('h2', {}, 'No jobs yet'),
      el('p', { class: 'quiet' },
        'A job computes an answer from records or files, with SQL or with your own programs. A file describes it:'),
      el('pre', {}, el('code', {}, `${CLI} job run FILE.toml`)),
      el('p', { class: 'quiet' }, 'A server keeps jobs running, and shares their tasks among workers:'),
      el('pre', {}, el('code', {}, 'aklight-jobs server')));
    this.jobs = table(['Job', 'State', 'Progress', 'Runs', 'Rows', 'Retries', 'Dead letters', 'Last answer', 'Error']);
    this.workers = table(['Worker', 'Score', 'Busy', 'Done', 'Failed']);
    [this.jobsNote, this.workersNote] = [el('p', { class: 'quiet' }), el('p', { class: 'quiet' })];
    this.server = el('p', { class: 'server' });
    this.body = el('div', { class: 'stack-large', hidden: true },
      el('section', { class: 'card padded jobs' }, el('h2', {}, 'Jobs'), this.jobs.root, this.jobsNote),
      el('section', { class: 'card padded workers' }, el('h2', {}, 'Server and workers'),
        this.server, this.workers.root, this.workersNote));
    this.root = el('div', {}, el('h1', { class: 'hidden' }, 'Jobs'), this.trouble, this.empty, this.body);
    this.load();
    this.timer = setInterval(() => this.isLoading || this.load(), EVERY);
  }

  async load() {
    this.isLoading = true;
    try {
      await this.store.clocked;
      const [{ records }, server] = await Promise.all([get('api/last', { match: 'jobs/status/+' }), this.loadServer()]);
      this.trouble.hidden = true;
      this.show(records.filter(({ payload }) => STATES.has(payload?.state)), server);
    } catch (error) {
      setText(this.trouble, `${error.isForbidden ? 'Not shown' : 'Not up to date'}: ${error.message}`);
      this.trouble.hidden = false;
    }
    this.isLoading = false;
  }

  /** Returns the lease, if a server is present. An account may see jobs without the right to read the lease. */
  async loadServer() {
    try {
      const lease = (await get('api/last', { match: 'jobs/server' })).records[0]?.payload;
      return isLive(lease, this.store.now()) ? { lease } : { isAbsent: true };
    } catch (error) {
      if (!error.isForbidden) throw error;
      return { refusal: `Not shown: ${error.message}` };
    }
  }

  show(jobs, { lease, isAbsent, refusal }) {
    this.body.hidden = jobs.length === 0 && !lease;
    this.empty.hidden = !this.body.hidden;
    fill(this.jobs, this.jobsNote, jobs, (one) => job(one, isAbsent, this.store.now()),
      `There is none yet. Start one with: ${CLI} job run FILE.toml`);
    this.server.hidden = !lease;
    this.server.replaceChildren(badge('good', text(lease?.server)),
      el('span', { class: 'quiet' }, ` · running queries: ${count(lease?.queries)}`));
    const none = lease ? 'The server has no workers.'
      : refusal ?? 'No jobs server runs. Start one with: aklight-jobs server';
    fill(this.workers, this.workersNote, list(lease?.workers), worker, none);
  }

  update() {}

  end() { clearInterval(this.timer); }
}

/** Returns a bar that is filled to a share from 0 to 1. */
function meter(share) {
  const inner = el('i');
  // The page's policy forbids the attribute `style`, but not the property.
  inner.style.width = `${Math.min(100, Math.max(0, share * 100))}%`;
  return el('span', { class: 'meter', 'aria-hidden': 'true' }, inner);
}

function progress(all) {
  const stages = list(all).filter(({ tasks, done }) => isNumber(tasks) && isNumber(done));
  const [done, tasks] = ['done', 'tasks'].map((field) => stages.reduce((sum, stage) => sum + stage[field], 0));
  if (tasks <= 0) return NONE;
  const each = stages.slice(0, STAGES).map((stage) => `${count(stage.done)}/${count(stage.tasks)}`);
  if (stages.length > STAGES) each.push('…');
  return [`${count(done)} of ${count(tasks)} tasks`, meter(done / tasks),
    stages.length > 1 ? el('small', {}, `stages: ${each.join(' · ')}`) : null];
}

function job({ topic, payload }, hasNoServer, now) {
  const { state, stages, runs, rows, retries, dead, answer_ts: answered, error } = payload;
  const name = topic.split('/')[2];
  const isOrphan = state === 'running' && hasNoServer;
  const hint = el('small', {}, el('code', {}, NAME.test(name) ? `${CLI} job dead ${name}` : `${CLI} job dead`));
  return el('tr', {}, el('th', { scope: 'row' }, name),
    el('td', {}, badge(isOrphan ? 'warn' : STATES.get(state), state),
      isOrphan ? el('small', {}, 'no server runs') : null),
    el('td', { class: 'progress' }, progress(stages)), number(runs), number(rows), number(retries),
    isNumber(dead) && dead > 0 ? el('td', {}, badge('warn', count(dead)), hint) : number(dead),
    el('td', { class: 'num' }, isNumber(answered) ? `${duration(now - answered)} ago` : NONE),
    el('td', { class: 'reason' }, text(error) || NONE));
}

function worker({ name, score, busy, slots, done, failed }) {
  return el('tr', {}, el('th', { scope: 'row' }, text(name)),
    el('td', { class: 'progress' }, count(score), isNumber(score) ? meter(score / 100) : null),
    el('td', { class: 'num' }, `${count(busy)} of ${count(slots)}`), number(done), number(failed));
}
