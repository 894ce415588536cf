// The alerts that fired within the last day. Each time that an alert fired is an episode with its own reason, even if
// the same alert fired again later.

const DAY = 86400000;
// The maximum number of past alerts (episodes) that are kept.
const KEPT = 500;

export class Past {
  constructor() { this.episodes = new Map(); }

  /** Adds a record of an alert that fires, or that fired and has ended. Other records are ignored. */
  take(alert) {
    const { topicOf, since, state, told } = alert;
    const key = `${topicOf} ${since}`;
    const known = this.episodes.get(key);
    // An alert that was only pending also returns to `ok`. It never fired, and nobody was notified.
    if (!since || (state !== 'firing' && (state !== 'ok' || !(known || told)))) return;
    // The reason of an alert that has ended is taken from the record with which it fired, if that is known.
    const reason = state === 'firing' ? alert : known?.reason ?? alert;
    const over = state === 'ok' ? alert : known?.over;
    this.episodes.delete(key);
    this.episodes.set(key, { key, reason, over });
    if (this.episodes.size > KEPT) this.episodes.delete(this.episodes.keys().next().value);
  }

  /** Returns the episodes of the last day, the newest first. */
  newest(now) {
    const lately = [...this.episodes.values()].filter(({ reason, over }) => (over?.time ?? now) > now - DAY && reason.since <= now);
    return lately.sort((a, b) => b.reason.since - a.reason.since);
  }
}
