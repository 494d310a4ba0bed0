// Polls the server for the current view, and keeps the last answer. A hidden tab sends no requests.

const INTERVAL = 750; // milliseconds from the start of one request to the start of the next
const TIMEOUT = 8000;
const SILENCE = 4; // seconds without an answer after which the data is stale

export class Feed {
  /** The last answer that had members in it. */
  answer = null;
  /** The points of the charts, oldest first. */
  points = [];
  #error = null;
  #receivedAt = 0;
  #resumedAt = 0;
  #request = null;
  #timer = null;

  constructor(changed) {
    this.changed = changed;
    document.addEventListener("visibilitychange", () => {
      this.#resumedAt = performance.now();
      this.refresh();
    });
  }

  /** Follow another view. The members and the health stay on the page meanwhile. */
  follow(view, params) {
    Object.assign(this, { view, params });
    if (this.answer) this.answer = { ...this.answer, view: null };
    this.refresh();
  }

  /** The server's clock, as a Unix time. */
  get now() {
    return this.answer.at + this.#silence;
  }

  get #silence() {
    return (performance.now() - this.#receivedAt) / 1000;
  }

  /** Why the page is not current, and the age of its data in seconds; null while it is live. */
  get outage() {
    const age = this.answer && this.answer.cluster.age + this.#silence;
    if (this.#error) return { why: this.#error, age };
    if (!this.answer || this.#silence < SILENCE) return null;
    const hasResumed = performance.now() - this.#resumedAt < SILENCE * 1000;
    return {
      why:
        hasResumed || document.hidden
          ? "Updates pause while the tab is hidden."
          : "The dashboard's server does not answer.",
      age,
    };
  }

  async refresh() {
    clearTimeout(this.#timer);
    this.#request?.abort();
    if (document.hidden) return;
    const request = (this.#request = new AbortController());
    const started = performance.now();
    const timeout = setTimeout(() => request.abort(), TIMEOUT);
    const [answer, error] = await this.#read(request.signal);
    clearTimeout(timeout);
    if (request !== this.#request || document.hidden) return;
    this.#error = error;
    if (answer) this.#accept(answer);
    this.#timer = setTimeout(() => this.refresh(), Math.max(100, started + INTERVAL - performance.now()));
    this.changed();
  }

  async #read(signal) {
    const query = new URLSearchParams({ ...this.params, since: this.points.at(-1)?.[0] ?? 0 });
    try {
      const response = await fetch(`api/${this.view}?${query}`, { signal, redirect: "manual" });
      return response.ok ? [await response.json(), null] : [null, await refusal(response)];
    } catch {
      return [null, "The dashboard's server does not answer."];
    }
  }

  #accept(answer) {
    const { data, stale, error } = answer.cluster;
    if (error || stale) this.#error = `The cluster cannot be reached: ${error ?? "no member has answered"}.`;
    if (!data) return;
    this.answer = answer;
    this.#receivedAt = performance.now();
    this.points = [...this.points, ...answer.charts.points].filter(([at]) => at > answer.at - answer.charts.span);
  }
}

/** Explain a response that is not a success. */
export async function refusal(response) {
  if (response.type === "opaqueredirect") return "The server redirects this request. Reload the page to sign in again.";
  const isPlain = response.headers.get("content-type")?.startsWith("text/plain");
  return (isPlain && (await response.text()).slice(0, 500)) || `The server answered with status ${response.status}.`;
}
