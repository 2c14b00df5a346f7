// Uses the status page with the screen reader Orca and a keyboard: node listen.cjs NETWORK
// Needs an X server and a D-Bus session.
const assert = require('node:assert/strict');
const { execFileSync, spawn } = require('node:child_process');
const fs = require('node:fs');
const path = require('node:path');
const { setTimeout: sleep } = require('node:timers/promises');
const puppeteer = require('puppeteer-core');

const PAGE = `http://127.0.0.1:9479/?network=${process.argv[2]}`;
const HOME = path.resolve('orca');
const LOG = path.join(HOME, 'debug.log');

// Everything that Orca has said. It logs its speech even without a speech synthesizer. An announcement can span lines.
function speech() {
  const log = fs.existsSync(LOG) ? fs.readFileSync(LOG, 'utf8') : '';
  return [...log.matchAll(/SPEECH OUTPUT: '(.*?)' ?(voice=\w+)? ?(\{|None|$)/gms)].map(([, text]) => text).join('\n');
}

// Orca first echoes a key. If the next key comes before the announcement, Orca leaves that out.
function hasAnnounced(before, key) {
  const said = speech().slice(before.length).trim();
  return said !== '' && said !== key.toLowerCase();
}

// Waits until Orca says `text`. Presses `key` again after each announcement that does not contain it.
async function expectSpeech(text, key, presses = 1) {
  const start = key ? speech().length : 0;
  const isSaid = () => speech().slice(start).includes(text);
  for (let press = 1; press <= presses && !isSaid(); press++) {
    const before = speech();
    if (key) execFileSync('xdotool', ['key', key]);
    const isDone = press < presses ? () => hasAnnounced(before, key) : isSaid;
    for (let i = 0; i < 300 && !isDone(); i++) await sleep(100);
    await sleep(500);
  }
  assert.ok(isSaid(), `Orca did not say "${text}", but:\n${speech().slice(start)}`);
}

async function listen(page) {
  // Orca reads the whole page after it has loaded.
  await expectSpeech('Map of shop\nheading level 2');
  await expectSpeech('Events on this host');
  await expectSpeech('api: 3 ready on 3 hosts', 'Tab', 20);
  await expectSpeech('Explain worker to mailer: failing, refused', 'Tab', 20);

  // Updates of the page do not interrupt the user.
  const before = speech();
  const numbers = await page.$eval('#traffic', (table) => table.innerText);
  await page.waitForFunction((text) => document.querySelector('#traffic').innerText !== text, {}, numbers);
  await sleep(1000);
  assert.equal(speech().slice(before.length), '');

  await expectSpeech('mailer is refusing connections on port 25', 'Return');
  await expectSpeech('Explain worker to mailer', 'Escape');
  await page.setOfflineMode(true);
  await expectSpeech('The agent is not responding');
}

(async () => {
  fs.rmSync(HOME, { recursive: true, force: true });
  fs.mkdirSync(HOME);
  fs.writeFileSync(
    path.join(HOME, 'orca-customizations.py'),
    'import orca.debug\norca.debug.debugFile.reconfigure(line_buffering=True)\n',
  );
  const env = { ...process.env, HOME, GSETTINGS_BACKEND: 'memory', ACCESSIBILITY_ENABLED: '1' };
  const orca = spawn('orca', ['--user-prefs', HOME, '--debug-file', LOG], { env, stdio: 'inherit' });
  let browser;
  try {
    await expectSpeech('Screen reader on');
    const executablePath = execFileSync('sh', ['-c', 'command -v chromium']).toString().trim();
    const args = ['--no-sandbox', '--no-proxy-server', '--force-renderer-accessibility', '--window-size=1280,900', PAGE];
    browser = await puppeteer.launch({ executablePath, args, env, pipe: true, headless: false, defaultViewport: null });
    // Without a window manager, the window must be given the focus.
    execFileSync('xdotool', ['search', '--sync', '--onlyvisible', '--class', 'chromium', 'windowfocus'], { timeout: 30000 });
    await listen((await browser.pages())[0]);
  } finally {
    fs.writeFileSync('speech.txt', speech());
    orca.kill('SIGKILL');
    await browser?.close();
  }
})();
