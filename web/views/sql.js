// SQL queries, which a jobs server runs.

import { field, form } from '../components/form.js';
import { card, emptyState, muted, warningNotice, whenLoaded } from '../components/layout.js';
import { actionButton } from '../components/status_message.js';
import { table } from '../components/table.js';
import { get, send } from '../lib/api.js';
import { el } from '../lib/dom.js';
import { pluralize } from '../lib/format.js';
import { may } from '../lib/session.js';
import { currentParameters, poll, retain, setParameters } from '../lib/view_state.js';
import { JOB_COMMANDS, noJobsServer, pollJobsServer } from './jobs.js';

const STATUS_INTERVAL_MS = 500;
const EXAMPLE =
  "select container, max(value) from metrics.cpu where time > now() - interval '1 hour' group by 1";

/** Returns the complete rows of CSV as RFC 4180 defines it. */
function parseCsv(text) {
  const rows = [[]];
  for (const [, quoted, plain, end] of text.matchAll(
    /(?:"([^"]*(?:""[^"]*)*)"|([^",\n]*))(,|\n)/gy,
  )) {
    rows.at(-1).push(quoted?.replaceAll('""', '"') ?? plain);
    if (end === '\n') {
      rows.push([]);
    }
  }
  return rows.slice(0, -1);
}

function resultTable({ is_truncated: isTruncated, rows: [titles = [], ...rows] }) {
  const count = pluralize(rows.length, 'row');
  const summary = isTruncated
    ? warningNotice(`Only the first ${count} of the result fit here. “aklight sql” prints all.`)
    : muted(count);
  const columns = titles.map((title, index) => ({
    title: title || `column ${index + 1}`,
    cell: (row) => row[index],
  }));
  return [summary, table({ name: 'sql-result', rows, empty: '', columns })];
}

function result(id) {
  const path = `sql/${encodeURIComponent(id)}`;
  const progress = retain(`progress ${id}`, () => ({ isFinished: false }));

  async function load() {
    const response = await get(path);
    progress.isFinished = response.state !== 'running';
    return { ...response, rows: parseCsv(response.csv ?? '') };
  }

  const status = poll('status', id, load, progress.isFinished ? Infinity : STATUS_INTERVAL_MS);

  function drawStatus(query) {
    if (query.state === 'running' || status.isOutdated) {
      const stop = actionButton('Stop', () => send('DELETE', path));
      return el('p', { role: 'status' }, 'The query is running. ', stop);
    }
    if (query.state !== 'done') {
      const reason = query.error ?? 'The query was stopped.';
      return el('pre', { class: 'output error', role: 'alert', tabindex: 0 }, reason);
    }
    return resultTable(query);
  }

  return card('Result', whenLoaded(status, drawStatus));
}

function createSqlForm(sql) {
  // A statement can write data, so a link shows it, and only the button runs it.
  async function submit(values) {
    const { id } = await send('POST', 'sql', values);
    setParameters({ sql: values.sql, id });
  }

  const help = '“show tables” lists the tables.';
  const fields = [field('sql', 'SQL', { rows: 5, required: true, help })];
  return form({ id: 'sql', fields, values: { sql: sql || EXAMPLE }, button: 'Run', submit });
}

export function sqlView() {
  if (!may('write', JOB_COMMANDS)) {
    return emptyState(
      'You may not run SQL',
      muted(`That needs the permission “write ${JOB_COMMANDS}”.`),
    );
  }

  const { sql = '', id } = currentParameters();
  const editor = retain(`form ${sql}`, () => createSqlForm(sql));
  return whenLoaded(pollJobsServer(), (lease) => {
    if (!lease && !id) {
      return emptyState('SQL needs a jobs server', noJobsServer());
    }
    return [card('Query', editor), id && result(id)];
  });
}
