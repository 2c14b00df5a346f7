// Uses the status page as a person would: node visit.cjs VISIT
const assert = require('node:assert/strict');
const { execSync } = require('node:child_process');
const axe = require('axe-core');
const puppeteer = require('puppeteer-core');

const PAGE = 'http://127.0.0.1:9479/';
const SCREENS = {
  phone: { width: 375, height: 740, deviceScaleFactor: 2 },
  desktop: { width: 1280, height: 800, deviceScaleFactor: 1.5 },
};

const shows = (page, selector, text) =>
  page.waitForFunction((s, t) => document.querySelector(s)?.innerText.includes(t), { polling: 200 }, selector, text);
const focused = (page) => page.evaluate(() => document.activeElement.id);
const flatten = (node) => [`${node.role}: ${node.name}`, ...(node.children ?? []).flatMap(flatten)];

// For each screen size and colour scheme: axe-core finds no violations, and the page does not scroll sideways.
async function audit(page, name, fullPage = true) {
  await page.evaluate(axe.source);
  for (const [screen, viewport] of Object.entries(SCREENS)) {
    await page.setViewport(viewport);
    for (const value of ['dark', 'light']) {
      const path = `${name}-${screen}-${value}.png`;
      await page.emulateMediaFeatures([{ name: 'prefers-color-scheme', value }]);
      await page.screenshot({ path, fullPage });
      const { violations } = await page.evaluate(() => axe.run({ resultTypes: ['violations'] }));
      assert.deepEqual(violations.map(({ id, nodes }) => [path, id, nodes[0].html, nodes[0].failureSummary]), []);
      assert.ok(await page.evaluate(() => document.documentElement.scrollWidth <= innerWidth), `${path} is too wide`);
    }
  }
}

const visits = {
  async small(page) {
    await page.goto(`${PAGE}?network=blog`);
    assert.equal((await page.$$('.wide .node')).length, 3);
    await audit(page, 'small');
    await page.setOfflineMode(true);
    await shows(page, '#stale', 'is not responding');
    await page.setOfflineMode(false);
    await page.waitForSelector('#stale:empty');
  },

  async shop(page) {
    await page.goto(`${PAGE}?network=shop`);
    await audit(page, 'shop');
    const { x, y, width, height } = await (await page.$('#map')).boundingBox();
    await page.screenshot({ path: 'map.png', clip: { x: x - 8, y: y - 8, width: width + 16, height: height + 16 } });

    const tree = flatten(await page.accessibility.snapshot());
    const edge = 'button: Explain worker to mailer: failing, refused';
    for (const line of ['heading: Map of shop', 'link: api: 3 ready on 3 hosts', edge]) {
      assert.ok(tree.includes(line), `${line} is not in\n${tree.join('\n')}`);
    }

    // The failing edge can be focused with the keyboard, and keeps the focus when the page updates.
    for (let i = 0; i < 50 && (await focused(page)) !== 'wide/worker/mailer'; i++) await page.keyboard.press('Tab');
    const before = await page.$eval('#traffic', (table) => table.innerText);
    await page.waitForFunction((text) => document.querySelector('#traffic').innerText !== text, {}, before);
    await page.keyboard.press('Enter');
    await shows(page, '#steps', 'mailer is refusing connections on port 25');
    await page.keyboard.press('Escape');
    assert.equal(await focused(page), 'wide/worker/mailer');
  },

  async broken(page) {
    await page.goto(`${PAGE}?network=shop`);
    await shows(page, '#problems', 'no packets');
    await audit(page, 'broken');
    await page.locator('[id="wide/worker/mailer"].bad text').click();
    await shows(page, '#steps', 'The path fails at underlay');
    await audit(page, 'explain', false);
  },

  async lossy(page) {
    await page.goto(`${PAGE}?network=shop`);
    await shows(page, '#hosts', '% loss');
    await audit(page, 'lossy');
    await page.locator('[id="row/web/db"]').click();
    await shows(page, '#steps', 'the line between host-b and host-c loses');
    await audit(page, 'lossy-explain', false);
  },

  async large(page) {
    await page.goto(PAGE);
    assert.equal((await page.$$('[data-app]')).length, 200);
    await page.waitForSelector('.wide .edge.bad');
    await page.click('#pause');
    await audit(page, 'large');
    await page.type('#filter', 'billing-api');
    assert.equal((await page.$$('[data-app]:not([hidden])')).length, 1);
    await Promise.all([page.waitForNavigation(), page.click('[data-app]:not([hidden]) a')]);
    await shows(page, '#members', 'billing-api');
    await page.screenshot({ path: 'selected.png' });
  },
};

(async () => {
  const executablePath = execSync('command -v chromium').toString().trim();
  const browser = await puppeteer.launch({ executablePath, pipe: true, args: ['--no-sandbox', '--no-proxy-server'] });
  const page = await browser.newPage();
  try {
    const errors = [];
    page.on('pageerror', (error) => errors.push(error));
    page.setDefaultTimeout(90000);
    await page.setViewport(SCREENS.desktop);
    await visits[process.argv[2]](page);
    assert.deepEqual(errors, []);
  } catch (error) {
    await page.screenshot({ path: 'failure.png' });
    throw error;
  } finally {
    await browser.close();
  }
})();
