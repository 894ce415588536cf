// A card for each producer: the values of the host or container in which it runs, and the number of running containers.

import { forget } from '../lib/api.js';
import { describeClockSkew } from '../lib/container_state.js';
import { el, setAttribute, setText, syncChildren } from '../lib/dom.js';
import { formatBytes, formatCount, formatDuration, formatPercent, formatRate } from '../lib/format.js';
import { sparkline } from './sparkline.js';

export class HostCards {
  constructor(store) {
    this.store = store;
    this.cards = new Map();
    this.root = el('section', { class: 'hosts', 'aria-label': 'Hosts' });
  }

  update() {
    const hosts = this.store.visible(this.store.hosts).sort((a, b) => this.store.isStale(a) - this.store.isStale(b) || a.name.localeCompare(b.name));
    const cards = hosts.map((host) => {
      if (!this.cards.has(host.producer)) this.cards.set(host.producer, new HostCard(host.producer));
      const card = this.cards.get(host.producer);
      card.update(host, this.store);
      return card.root;
    });
    syncChildren(this.root, cards);
  }
}

function createStat(title, kind) {
  const miniChart = kind && sparkline(kind);
  const primary = el('b');
  const secondary = el('small');
  return { root: el('div', { class: `stat ${kind ?? ''}` }, el('span', {}, title), primary, secondary, miniChart), miniChart, primary, secondary };
}

class HostCard {
  constructor(producer) {
    this.name = el('a', { class: 'name', href: `#/h/${encodeURIComponent(producer)}` });
    this.note = el('small');
    // The button is for a host that was decommissioned. The host is shown again if it reports again.
    this.forgetButton = el('button', { type: 'button', hidden: true, onclick: () => this.forgetHost(producer) }, 'Remove');
    const [cpu, memory, network] = ['CPU', 'Memory', 'Network'].map((title) => createStat(title, title.toLowerCase()));
    this.stats = { cpu, memory, network, disk: createStat('Disk') };
    this.root = el('article', { class: 'card host' },
      el('header', {}, el('h2', {}, this.name), this.note, this.forgetButton),
      el('div', { class: 'stats' }, Object.values(this.stats).map(({ root }) => root)));
  }

  async forgetHost(producer) {
    try {
      await forget({ producer });
    } catch (error) {
      if (error.isForbidden) setText(this.forgetButton, 'Access denied');
      setAttribute(this.forgetButton, 'title', `Error: ${error.message}`);
    }
  }

  update(host, store) {
    const { cpu, memory, network, disk } = this.stats;
    setText(this.name, host.name);
    const containers = [...store.containers.values()].filter((container) => container.producer === host.producer);
    const running = containers.filter((container) => container.metrics.state?.value === 1).length;
    const isStale = store.isStale(host);
    setAttribute(this.root, 'data-stale', isStale ? '' : null);
    this.forgetButton.hidden = !isStale;
    const agentCpu = host.number('cost');
    const notes = [describeClockSkew(host.producer, store), `${formatCount(running)} running`, agentCpu !== undefined && `Agent CPU ${formatPercent(agentCpu)}`];
    const error = host.metrics.cost?.engine_error;
    if (error && running === 0) notes.unshift(`containers are not monitored: ${error}`);
    if (host.hasDuplicateId()) notes.unshift('duplicate producer ID: start one of the producers with a different --id');
    setText(this.note, isStale ? `no data for ${formatDuration(store.now() - host.lastSeen)}` : notes.filter(Boolean).join(' · '));
    const cpus = host.number('cpu', 'limit_cpus') ?? host.number('cpu', 'cpus');
    // A sample's value is in percent of one CPU. A host is shown in percent of all its CPUs.
    setText(cpu.primary, formatPercent(host.number('cpu') / (cpus || 1)));
    setText(cpu.secondary, cpus ? `of ${cpus} CPU` : '');
    setText(memory.primary, formatPercent(host.number('memory')));
    setText(memory.secondary, host.number('memory', 'bytes') === undefined ? '' : `${formatBytes(host.number('memory', 'bytes'))} of ${formatBytes(host.number('memory', 'limit_bytes'))}`);
    setText(network.primary, formatRate(host.number('network')));
    setText(network.secondary, host.number('network', 'rx_bytes_s') === undefined ? '' : `↓ ${formatRate(host.number('network', 'rx_bytes_s'))}  ↑ ${formatRate(host.number('network', 'tx_bytes_s'))}`);
    const disks = host.disks();
    const [fullest] = disks;
    setText(disk.primary, fullest ? `${formatPercent(fullest.used)} used` : formatRate(host.number('disk')));
    setText(disk.secondary, fullest ? [disks.length > 1 && fullest.mount, formatRate(host.number('disk'))].filter(Boolean).join(' · ') : '');
    setAttribute(disk.root, 'title', disks.map(({ mount, used }) => `${mount} ${formatPercent(used)}`).join('\n') || null);
    cpu.miniChart.draw(host.sparklines.cpu, store.now(), 10 * (cpus || 1));
    memory.miniChart.draw(host.sparklines.memory, store.now(), 100);
    network.miniChart.draw(host.sparklines.network, store.now(), 1000);
  }
}
