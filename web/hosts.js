// A card for each producer: the values of the machine or container in which it runs, and the number of running
// containers.

import { forget } from './api.js';
import { arrange, el, setAttribute, setText } from './dom.js';
import { bytes, count, duration, percent, rate } from './format.js';
import { spark } from './spark.js';
import { clockOf } from './state.js';

export class Hosts {
  constructor(store) {
    Object.assign(this, { store, cards: new Map(), root: el('section', { class: 'hosts', 'aria-label': 'Hosts' }) });
  }

  update() {
    const hosts = this.store.shown(this.store.hosts).sort((a, b) => this.store.isStale(a) - this.store.isStale(b) || a.name.localeCompare(b.name));
    const cards = hosts.map((host) => {
      if (!this.cards.has(host.producer)) this.cards.set(host.producer, new Card(host.producer));
      const card = this.cards.get(host.producer);
      card.update(host, this.store);
      return card.root;
    });
    arrange(this.root, cards);
  }
}

function figure(title, kind) {
  const line = kind && spark(kind);
  const big = el('b');
  const small = el('small');
  return { root: el('div', { class: `figure ${kind ?? ''}` }, el('span', {}, title), big, small, line), line, big, small };
}

class Card {
  constructor(producer) {
    this.name = el('a', { class: 'name', href: `#/h/${encodeURIComponent(producer)}` });
    this.note = el('small');
    // The button is for a machine that was removed for good. The machine is shown again if it sends again.
    this.forget = el('button', { type: 'button', hidden: true, onclick: () => this.drop(producer) }, 'Forget');
    const [cpu, memory, network] = ['CPU', 'Memory', 'Network'].map((title) => figure(title, title.toLowerCase()));
    this.figures = { cpu, memory, network, disk: figure('Disk') };
    this.root = el('article', { class: 'card host' },
      el('header', {}, el('h2', {}, this.name), this.note, this.forget),
      el('div', { class: 'figures' }, Object.values(this.figures).map(({ root }) => root)));
  }

  async drop(producer) {
    try {
      await forget({ producer });
    } catch (error) {
      if (error.isForbidden) setText(this.forget, 'You may not forget it');
      setAttribute(this.forget, 'title', `This failed: ${error.message}`);
    }
  }

  update(host, store) {
    const { cpu, memory, network, disk } = this.figures;
    setText(this.name, host.name);
    const own = [...store.containers.values()].filter((one) => one.producer === host.producer);
    const running = own.filter((one) => one.metrics.state?.value === 1).length;
    const silent = store.isStale(host);
    setAttribute(this.root, 'data-stale', silent ? '' : null);
    this.forget.hidden = !silent;
    const cost = host.number('cost');
    const notes = [clockOf(host.producer, store), `${count(running)} running`, cost !== undefined && `measuring takes ${percent(cost)}`];
    const error = host.metrics.cost?.engine_error;
    if (error && running === 0) notes.unshift(`containers are not watched: ${error}`);
    if (host.isShared()) notes.unshift('another producer sends under this name: start one of them with another --id');
    setText(this.note, silent ? `no sample for ${duration(store.now() - host.seen)}` : notes.filter(Boolean).join(' · '));
    const cpus = host.number('cpu', 'limit_cpus') ?? host.number('cpu', 'cpus');
    // A sample's value is in percent of one CPU. A host is shown in percent of all its CPUs.
    setText(cpu.big, percent(host.number('cpu') / (cpus || 1)));
    setText(cpu.small, cpus ? `of ${cpus} CPU` : '');
    setText(memory.big, percent(host.number('memory')));
    setText(memory.small, host.number('memory', 'bytes') === undefined ? '' : `${bytes(host.number('memory', 'bytes'))} of ${bytes(host.number('memory', 'limit_bytes'))}`);
    setText(network.big, rate(host.number('network')));
    setText(network.small, host.number('network', 'rx_bytes_s') === undefined ? '' : `↓ ${rate(host.number('network', 'rx_bytes_s'))}  ↑ ${rate(host.number('network', 'tx_bytes_s'))}`);
    const disks = host.disks();
    const [fullest] = disks;
    setText(disk.big, fullest ? `${percent(fullest.used)} full` : rate(host.number('disk')));
    setText(disk.small, fullest ? [disks.length > 1 && fullest.mount, rate(host.number('disk'))].filter(Boolean).join(' · ') : '');
    setAttribute(disk.root, 'title', disks.map(({ mount, used }) => `${mount} ${percent(used)}`).join('\n') || null);
    cpu.line.draw(host.spark.cpu, store.now(), 10 * (cpus || 1));
    memory.line.draw(host.spark.memory, store.now(), 100);
    network.line.draw(host.spark.network, store.now(), 1000);
  }
}
