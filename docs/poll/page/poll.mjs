// Shows one poll. Users' text goes only into `textContent`, so it never becomes markup.
/* global document, location, EventSource */

/** @typedef {{ question: string, options: string[] }} Poll */

const pollId = new URLSearchParams(location.search).get("poll") ?? "0";
const pollPath = `/polls/${encodeURIComponent(pollId)}`;
let awaitsReceipt = false;
/** The same for each repeat of one new poll, so that the server creates it once. */
let idempotencyKey = "";

// A browser has six connections to a site. So one tab keeps its stream, and the others take turns.
const tabs = new BroadcastChannel("results");
let keepsStream = false;
/** @type {EventSource | undefined} */
let stream;
/** @type {ReturnType<typeof setTimeout> | undefined} */
let timer;

/** @param {string} id */
const element = (id) => /** @type {HTMLElement} */ (document.getElementById(id));
const buttons = () => [...element("options").querySelectorAll("button")];

/** Shows an error below an element, or hides it. @param {string} id @param {Error} [error] */
function showError(id, error) {
  element("error").textContent = error?.message ?? "";
  if (!error) return;
  element(id).after(element("error"));
  if (error.cause === 401) {
    showUser();
    element("error").after(element("sign-in"));
  }
  element("error").scrollIntoView({ block: "nearest" });
}

/** @param {string} [user] */
function showUser(user) {
  element("sign-in").hidden = Boolean(user);
  element("sign-out").hidden = !user;
  element("user").textContent = user ?? "";
}

/** @param {string} method @param {string} path @param {object} [body] @param {object} [more] */
async function call(method, path, body, more) {
  const headers = { "Content-Type": "application/json", ...more };
  const request = { method, headers, body: JSON.stringify(body) };
  const response = await fetch(path, request).catch(() => undefined);
  const answer = await response?.json().catch(() => undefined);
  if (response?.ok && answer !== undefined) return answer;
  const message = answer?.detail ?? "The server does not answer. Please try again in a moment.";
  throw new Error(message, { cause: response?.status });
}

/** @param {string} id @param {(fields: FormData) => Promise<void>} send */
function onSubmit(id, send) {
  element(id).onsubmit = (event) => {
    event.preventDefault();
    showError(id);
    const fields = new FormData(/** @type {HTMLFormElement} */ (event.target));
    send(fields).catch((error) => showError(id, error));
  };
}

async function showOwnVote() {
  const { option, receipt } = await call("GET", `${pollPath}/vote`);
  if (option === null) return;
  awaitsReceipt = !receipt;
  for (const button of buttons()) button.disabled = true;
  buttons()[option].className = "chosen";
  element("receipt").textContent = `Thank you. Your receipt is ${receipt ?? "on its way"}.`;
}

/** @param {number} option */
async function vote(option) {
  showError("options");
  await call("POST", `${pollPath}/vote`, { option }).catch((error) => {
    // After a second click, the first has counted.
    if (error.cause !== 409) throw error;
  });
  await showOwnVote();
}

/** @param {Record<string, number>} counters */
function showResults({ receipts = 0, ...votes }) {
  const total = Object.values(votes).reduce((sum, count) => sum + count, 0);
  buttons().forEach((button, option) => {
    const count = votes[option] ?? 0;
    const share = `${Math.round((100 * count) / (total || 1))}%`;
    button.dataset.count = `${count} · ${share}`;
    button.style.setProperty("--share", share);
  });
  element("total").textContent = `Votes: ${total} · Receipts: ${receipts}`;
  // After a failure, the next results ask again.
  if (awaitsReceipt) showOwnVote().catch(() => {});
}

/** Closes the stream, and opens a new one after a pause. @param {number} pauseMs */
function followResults(pauseMs) {
  stream?.close();
  clearTimeout(timer);
  if (document.hidden) return;
  timer = setTimeout(() => {
    stream = new EventSource(`${pollPath}/results`);
    stream.onmessage = (event) => {
      showResults(JSON.parse(event.data));
      if (!keepsStream) followResults(2000);
    };
    stream.onerror = () => {
      element("total").textContent = "Reconnecting…";
      followResults(1000);
    };
  }, pauseMs);
}

function takeStream() {
  keepsStream = !document.hidden;
  if (keepsStream) tabs.postMessage("taken");
  followResults(0);
}

async function showPage() {
  const user = await call("GET", "/session").catch((error) => {
    if (error.cause !== 401) throw error;
  });
  showUser(user);
  element("polls").replaceChildren();
  for (const [id, { question }] of await call("GET", "/polls")) {
    const link = element("polls").appendChild(document.createElement("a"));
    link.href = `?poll=${id}`;
    link.textContent = question;
  }
  /** @type {Poll} */
  const poll = await call("GET", pollPath);
  element("question").textContent = poll.question;
  element("options").replaceChildren();
  poll.options.forEach((text, option) => {
    const button = element("options").appendChild(document.createElement("button"));
    button.textContent = text;
    button.onclick = () => vote(option).catch((error) => showError("options", error));
  });
  document.onvisibilitychange = takeStream;
  tabs.onmessage = () => {
    keepsStream = false;
    followResults(2000);
  };
  takeStream();
  if (user) await showOwnVote();
}

/** Shows the page, and tries again while the server or the cluster is unavailable. */
async function load() {
  try {
    await showPage();
    showError("question");
  } catch (failure) {
    const error = /** @type {Error} */ (failure);
    showError("question", error);
    if (![401, 404, 422].includes(Number(error.cause))) setTimeout(load, 1000);
  }
}

onSubmit("sign-in", async (fields) => {
  await call("POST", "/session", { name: fields.get("name") });
  // A reload would lose the question that the user has typed.
  await load();
});
onSubmit("sign-out", async () => {
  await call("DELETE", "/session");
  location.reload();
});
element("create").oninput = () => (idempotencyKey = "");
onSubmit("create", async (fields) => {
  idempotencyKey ||= crypto.getRandomValues(new Uint32Array(4)).join("-");
  const lines = String(fields.get("options")).split("\n");
  const poll = { question: fields.get("question"), options: lines.filter((line) => line.trim()) };
  const id = await call("POST", "/polls", poll, { "Idempotency-Key": idempotencyKey });
  location.search = `?poll=${id}`;
});
void load();
