// Configures the linter. The limits are those of CONTRIBUTING.md.
"use strict";

const { configs } = require("@eslint/js");
const globals = require("globals");

module.exports = [
  { ignores: ["types"] },
  configs.recommended,
  { files: ["**/*.js"], languageOptions: { sourceType: "commonjs" } },
  {
    languageOptions: { globals: globals.node },
    rules: {
      eqeqeq: ["error", "always", { null: "ignore" }],
      "max-lines": ["error", 650],
      "max-lines-per-function": ["error", 70],
      "no-var": "error",
      "prefer-const": "error",
      strict: "error",
    },
  },
];
