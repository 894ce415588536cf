// The view of logs: the list of their sources, and a search in those that are selected.
//
// The parameter `source` has the selected sources, separated by |. With `project`, it is a host, of
// which only the containers of that Compose project are selected.

import { icon } from '../components/icon.js';
import { emptyState, heading, muted, warningNotice, whenLoaded } from '../components/layout.js';
import { logPanel, logsPermissionHelp } from '../components/log_panel.js';
import { LAST_HOUR, selectedRange, timeRangePicker } from '../components/time_range.js';
import { get } from '../lib/api.js';
import { el } from '../lib/dom.js';
import { formatCount } from '../lib/format.js';
import { groupBy } from '../lib/group_by.js';
import { containerSource, parseSource, sourceName, sourceOf, sourcePattern } from '../lib/logs.js';
import { PROJECT_LABEL } from '../lib/overview.js';
import { parseRecords } from '../lib/records.js';
import { may, mayReadLogs } from '../lib/session.js';
import { decodeLevel } from '../lib/topics.js';
import {
  currentParameters,
  linkWith,
  poll,
  redraw,
  retain,
  setParameters,
} from '../lib/view_state.js';

const SOURCES_INTERVAL_MS = 15000;
// The filter finds the others.
const MAX_LISTED_SOURCES = 150;
// The limit of `api/records`.
const MAX_SELECTED_SOURCES = 16;

/** Returns the descriptions of all containers, by their sources. */
async function loadDescriptions() {
  if (!may('read')) {
    return new Map();
  }
  const { records } = await get('api/last', { match: 'info/docker/+/+' });
  return new Map(
    parseRecords(records).map(({ topic, payload }) => [topic.slice('info/'.length), payload]),
  );
}

/** Returns the sources that have stored lines. */
async function loadSources() {
  const [{ topics }, descriptions] = await Promise.all([
    get('messages/topics', { match: sourcePattern('') }),
    loadDescriptions(),
  ]);

  const sources = new Set(topics.map(({ name }) => sourceOf(name)).filter(Boolean));
  return [...sources].map((source) => {
    const description = descriptions.get(source);
    return {
      source,
      name: sourceName(source),
      host: parseSource(source).host ?? '',
      project: description?.[PROJECT_LABEL] ?? '',
      isRemoved: description?.value === 0,
    };
  });
}

const sourcesInUrl = () => (currentParameters().source ?? '').split('|');

/** Returns the selected sources, or undefined while those of a project are not known. */
function selectedSources(known) {
  const { source, project } = currentParameters();
  if (!project) {
    return sourcesInUrl();
  }
  const members = known?.filter(
    (entry) => entry.project === project && containerSource(entry.host) === source,
  );
  return members?.map((entry) => entry.source);
}

/** The state of the list of sources, which a link need not have. */
const pickerState = () => retain('picker', () => ({ filter: '', isOpen: false }));

function changePicker(changes) {
  Object.assign(pickerState(), changes);
  redraw();
}

function selectionLink(source, project, ...content) {
  const current = currentParameters();
  const isCurrent = (current.source ?? '') === source && (current.project ?? '') === project;
  const attributes = {
    href: linkWith({ source, project, at: '' }),
    'aria-current': isCurrent && 'true',
    onclick: () => changePicker({ isOpen: false }),
  };
  return el('a', attributes, content);
}

function sourceItem({ source, name, isRemoved }, selected) {
  const isChecked = selected.includes(source);

  function toggle() {
    // All logs, or those of a host, would include the source anyway.
    const isOther = (other) => other !== source && other && !/^docker\/[^/]*$/.test(other);
    const others = selected.filter(isOther);
    const sources = isChecked ? others : [...others, source];
    setParameters({ source: sources.join('|'), project: '', at: '' });
  }

  const checkbox = el('input', {
    type: 'checkbox',
    key: String(isChecked),
    checked: isChecked,
    'aria-label': `Include ${name}`,
    onchange: toggle,
  });
  return el(
    'li',
    { key: source, title: name },
    checkbox,
    selectionLink(source, '', name),
    isRemoved && el('small', {}, 'removed'),
  );
}

function hostItems(host, entries, selected) {
  const hostSource = containerSource(host);
  const title = host
    ? selectionLink(hostSource, '', icon('hosts'), ' ', decodeLevel(host))
    : el('span', {}, icon('connect'), ' Other programs');

  const projects = [...groupBy(entries, ({ project }) => project)];
  projects.sort(([a], [b]) => a.localeCompare(b));
  const projectItem = (project) =>
    el(
      'li',
      { class: 'project', key: `${host} ${project}` },
      selectionLink(hostSource, project, icon('containers'), ' ', project),
    );
  return [
    el('li', { class: 'host', key: host }, title),
    projects.map(([project, members]) => [
      project && projectItem(project),
      members.map((entry) => sourceItem(entry, selected)),
    ]),
  ];
}

function sourceList(known, selected) {
  const words = pickerState().filter.toLowerCase().split(/\s+/);
  const matching = known.filter(({ name, host, project }) => {
    const text = `${name} ${decodeLevel(host)} ${project}`.toLowerCase();
    return words.every((word) => text.includes(word));
  });

  const hosts = groupBy(matching.slice(0, MAX_LISTED_SOURCES), ({ host }) => host);
  const omitted = matching.length - MAX_LISTED_SOURCES;
  return [
    el(
      'ul',
      {},
      el('li', { class: 'host', key: 'all' }, selectionLink('', '', icon('logs'), ' All logs')),
      [...hosts].map(([host, entries]) => hostItems(host, entries, selected)),
    ),
    omitted > 0 && muted(`${formatCount(omitted)} more. Use the filter to find them.`),
    known.length === 0 && muted('No lines are stored yet. They appear when a container prints.'),
  ];
}

function sourcePicker(poller, selected) {
  const filter = el('input', {
    type: 'search',
    placeholder: 'Filter containers',
    'aria-label': 'Filter containers',
    autocomplete: 'off',
    oninput: ({ target }) => changePicker({ filter: target.value }),
  });
  return el(
    'nav',
    { class: 'card log-sources', 'aria-label': 'Sources', 'data-open': pickerState().isOpen },
    filter,
    whenLoaded(poller, (known) => sourceList(known, selected)),
  );
}

/** On a narrow screen, this button shows the list of sources. */
function pickerButton() {
  const { isOpen } = pickerState();
  const names = sourcesInUrl().filter(Boolean).map(sourceName);
  const attributes = {
    type: 'button',
    class: 'log-sources-button',
    'aria-expanded': String(isOpen),
    onclick: () => changePicker({ isOpen: !isOpen }),
  };
  const title = currentParameters().project || names.join(', ') || 'All logs';
  return el('button', attributes, el('span', {}, title), icon('down'));
}

export function logsView() {
  if (!mayReadLogs()) {
    return [heading('Logs'), emptyState('You may not read logs', logsPermissionHelp())];
  }

  const range = selectedRange(LAST_HOUR);
  const known = poll('sources', null, loadSources, SOURCES_INTERVAL_MS);
  const selected = selectedSources(known.value);
  const searched = selected?.slice(0, MAX_SELECTED_SOURCES) ?? [];
  return [
    heading('Logs', pickerButton(), timeRangePicker(range)),
    selected?.length > searched.length &&
      warningNotice(
        `Only the first ${searched.length} of these ${selected.length} containers are shown. Select fewer, or their host.`,
      ),
    el(
      'div',
      { class: 'logs-view', key: 'logs' },
      sourcePicker(known, selected ?? []),
      searched.length > 0 && logPanel(searched, range),
      selected?.length === 0 && muted('No container of this project has stored lines.'),
    ),
  ];
}
