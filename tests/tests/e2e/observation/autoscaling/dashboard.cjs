// Checks a dashboard against the types of Grafana's package @grafana/schema: node dashboard.cjs FILE
const assert = require('node:assert/strict');
const { spawnSync } = require('node:child_process');
const fs = require('node:fs');

const TYPES = `
import type { Dashboard, GraphFieldConfig } from '@grafana/schema';
import type { Options as Stat } from '@grafana/schema/dist/esm/raw/composable/stat/panelcfg/x/StatPanelCfg_types.gen';
import type { Options as Series } from '@grafana/schema/dist/esm/raw/composable/timeseries/panelcfg/x/TimeSeriesPanelCfg_types.gen';
// JSON contains enum values, not enum members.
type Json<T> = T extends string ? \`\${T}\` : T extends object ? { [K in keyof T]: Json<T[K]> } : T;
// Grafana has defaults for panel options.
type Optional<T> = { [K in keyof T]?: Optional<T[K]> };
type Options = { stat: Stat; timeseries: Series };
`;

function errors(text) {
  const dashboard = JSON.parse(text);
  const checks = dashboard.panels.flatMap(({ type, options, fieldConfig }) => [
    [options, `Optional<Options['${type}']>`],
    [fieldConfig.defaults.custom ?? {}, 'GraphFieldConfig'],
  ]);
  const lines = [[dashboard, 'Dashboard'], ...checks].map(([json, type]) => `(${JSON.stringify(json)}) satisfies Json<${type}>;`);
  fs.writeFileSync('dashboard.ts', TYPES + lines.join('\n'));

  const options = ['--strict', '--skipLibCheck', '--module', 'preserve', '--noEmit'];
  const compiler = spawnSync('node_modules/.bin/tsc', [...options, 'dashboard.ts'], { encoding: 'utf8' });
  const found = compiler.stdout?.match(/error TS\d+: .*/g) ?? [];
  assert.equal(compiler.status === 0, found.length === 0, `tsc did not run: ${compiler.error ?? compiler.stderr}`);
  return found;
}

const text = fs.readFileSync(process.argv[2], 'utf8');
assert.deepEqual(errors(text), []);
for (const word of ['gridPos', 'absolute', 'graphMode', 'never']) {
  assert.notDeepEqual(errors(text.replace(word, 'typo')), [], `a typo in ${word} goes unnoticed`);
}
