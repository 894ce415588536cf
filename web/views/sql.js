// SQL queries, which a jobs server runs.

import { field, form } from '../components/form.js';
import { card, emptyState, muted, whenLoaded } from '../components/layout.js';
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
    if (end === '\n') rows.push([]);
  }
  return rows.slice(0, -1);
}

function result(id) {
  const path = `sql/${encodeURIComponent(id)}`;
  const progress = retain(`progress ${id}`, () => ({ isFinished: false }));
  const status = poll(
    'status',
    id,
    async () => {
      const response = await get(path);
      progress.isFinished = response.state !== 'running';
      return { ...response, rows: parseCsv(response.csv ?? '') };
    },
    progress.isFinished ? Infinity : STATUS_INTERVAL_MS,
  );
  return card(
    'Result',
    whenLoaded(
      status,
      ({ state, error, is_truncated: isTruncated, rows: [titles = [], ...rows] }) => {
        if (state === 'running' || status.isOutdated)
          return el(
            'p',
            { role: 'status' },
            'The query is running. ',
            actionButton('Stop', () => send('DELETE', path)),
          );
        if (state !== 'done')
          return el(
            'pre',
            { class: 'output error', role: 'alert', tabindex: 0 },
            error ?? 'The query was stopped.',
          );
        return [
          isTruncated
            ? el(
                'p',
                { class: 'notice', 'data-level': 'warning' },
                `Only the first ${pluralize(rows.length, 'row')} of the result fit here. “aklight sql” prints all.`,
              )
            : muted(pluralize(rows.length, 'row')),
          table({
            name: 'sql-result',
            rows,
            empty: '',
            columns: titles.map((title, index) => [
              title || `column ${index + 1}`,
              (row) => row[index],
            ]),
          }),
        ];
      },
    ),
  );
}

export function sqlView() {
  const { sql = '', id } = currentParameters();
  if (!may('write', JOB_COMMANDS))
    return emptyState(
      'You may not run SQL',
      muted(`That needs the permission “write ${JOB_COMMANDS}”.`),
    );
  // A statement can write data, so a link shows it, and only the button runs it.
  const submit = async (values) =>
    setParameters({ sql: values.sql, id: (await send('POST', 'sql', values)).id });
  const editor = retain(`form ${sql}`, () =>
    form({
      id: 'sql',
      fields: [
        field('sql', 'SQL', { rows: 5, required: true, help: '“show tables” lists the tables.' }),
      ],
      values: { sql: sql || EXAMPLE },
      button: 'Run',
      submit,
    }),
  );
  return whenLoaded(pollJobsServer(), (lease) =>
    lease || id
      ? [card('Query', editor), id && result(id)]
      : emptyState('SQL needs a jobs server', noJobsServer()),
  );
}
