// The alerts that fired within the last day. Each time that an alert fired is an episode with its own reason, even if
// the same alert fired again later.

const DAY_MS = 86400000;
// The maximum number of past alerts (episodes) that are kept.
const MAX_EPISODES = 500;

/** Whether users were last notified that the alert is firing. Records of earlier releases have only the old key. */
export const isNotified = (alert) => alert.firing_notified ?? alert["told"];

export class AlertHistory {
  constructor() { this.episodes = new Map(); }

  /** Adds a record of an alert that fires, or that fired and is resolved. Other records are ignored. */
  add(alert) {
    const { recordTopic, since, state } = alert;
    const wasNotified = isNotified(alert);
    const key = `${recordTopic} ${since}`;
    const known = this.episodes.get(key);
    // An alert that was only pending also returns to `ok`. It never fired, and nobody was notified.
    if (!since || (state !== 'firing' && (state !== 'ok' || !(known || wasNotified)))) return;
    // The reason of a resolved alert is taken from the record with which it fired, if that is known.
    const firing = state === 'firing' ? alert : known?.firing ?? alert;
    const resolved = state === 'ok' ? alert : known?.resolved;
    this.episodes.delete(key);
    this.episodes.set(key, { key, firing, resolved });
    if (this.episodes.size > MAX_EPISODES) this.episodes.delete(this.episodes.keys().next().value);
  }

  /** Returns the episodes of the last day, the newest first. */
  newest(now) {
    const recent = [...this.episodes.values()].filter(({ firing, resolved }) => (resolved?.time ?? now) > now - DAY_MS && firing.since <= now);
    return recent.sort((a, b) => b.firing.since - a.firing.since);
  }
}
