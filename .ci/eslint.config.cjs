// ESLint's recommended rules, for the page in a browser and for tests in Node.js.
const { createRequire } = require("node:module");

// These packages are in NODE_PATH, where the type checker does not look for a plain `require`.
const requireInstalled = createRequire(__filename);
const globals = requireInstalled("globals");

module.exports = [
  requireInstalled("@eslint/js").configs.recommended,
  { languageOptions: { globals: { ...globals.browser, ...globals.node } } },
];
