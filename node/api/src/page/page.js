// Keeps the page current, filters the apps, and runs `explain`. The agent renders all markup.
const $ = (selector) => document.querySelector(selector);
const dialog = $('dialog');
let updated = new Date();
let paused = false;
let explaining;

// Changes only what differs, so that focus, scrolling and a screen reader's position stay where they are.
function patch(old, fresh) {
  if (old.isEqualNode(fresh)) return;
  if (old.nodeName !== fresh.nodeName || old.id !== fresh.id) return old.replaceWith(fresh);
  if (old.nodeType === Node.TEXT_NODE) return void (old.data = fresh.data);
  for (const { name } of [...old.attributes]) if (!fresh.hasAttribute(name)) old.removeAttribute(name);
  for (const { name, value } of fresh.attributes) if (old.getAttribute(name) !== value) old.setAttribute(name, value);
  const [olds, freshes] = [[...old.childNodes], [...fresh.childNodes]];
  freshes.forEach((child, i) => (olds[i] ? patch(olds[i], child) : old.append(child)));
  olds.slice(freshes.length).forEach((child) => child.remove());
}

// Applies the browser's local state: the time zone and the app filter.
function adapt(page) {
  for (const time of page.querySelectorAll('time')) {
    time.textContent = new Date(time.dateTime).toLocaleString([], { dateStyle: 'medium', timeStyle: 'medium' });
  }
  const wanted = $('#filter')?.value.trim().toLowerCase() ?? '';
  for (const app of page.querySelectorAll('[data-app]')) app.hidden = !app.dataset.app.includes(wanted);
}

async function refresh() {
  let notice = '';
  let reason = 'is not responding';
  try {
    const response = await fetch(location.href, { signal: AbortSignal.timeout(15000) });
    if (!response.ok && response.status !== 404) throw (reason = 'is busy');
    const page = new DOMParser().parseFromString(await response.text(), 'text/html');
    if (paused || dialog.open) return;
    const focused = document.activeElement.id;
    adapt(page);
    for (const part of ['#health', 'main']) patch($(part), page.querySelector(part));
    document.getElementById(focused)?.focus({ preventScroll: true });
    updated = new Date();
  } catch {
    notice = `The agent ${reason}. This page shows the state at ${updated.toLocaleTimeString()}.`;
  }
  if ($('#stale').textContent !== notice) $('#stale').textContent = notice;
}

async function explain({ query, title }) {
  explaining?.abort();
  const { signal } = (explaining = new AbortController());
  $('#explained').textContent = title;
  $('#steps').textContent = 'Checking every step of the path. This can take 15 seconds.';
  dialog.showModal();
  try {
    const response = await fetch(`explain?${query}`, { headers: { 'warren-page': '1' }, signal });
    if (response.ok) $('#steps').innerHTML = await response.text();
    else $('#steps').textContent = await response.json().then(({ detail, hint }) => `${detail}: ${hint}`);
    // Screen readers do not reliably announce new elements in a live region, but they do announce the focus.
    $('#steps .note')?.focus();
  } catch {
    if (!signal.aborted) $('#steps').textContent = 'The agent is not responding. Check that it is running and try again.';
  }
}

addEventListener('click', ({ target }) => {
  const edge = target.closest('[data-query]');
  if (edge) explain(edge.dataset);
});
addEventListener('keydown', (event) => {
  if (!event.target.matches('.edge') || !['Enter', ' '].includes(event.key)) return;
  event.preventDefault();
  explain(event.target.dataset);
});
addEventListener('keydown', ({ target, key }) => {
  if (target.id !== 'network' || key !== 'Enter' || !target.value.trim()) return;
  location.search = new URLSearchParams({ network: target.value.trim() });
});
addEventListener('input', () => adapt(document));
$('#close').onclick = () => dialog.close();
$('#pause').onclick = ({ target }) => {
  paused = !paused;
  target.textContent = paused ? 'Resume' : 'Pause';
};

adapt(document);
for (;;) {
  await new Promise((resolve) => setTimeout(resolve, 2000));
  if (!paused && !document.hidden) await refresh();
}
