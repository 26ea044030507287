// Configures the linter. The limits are those of CONTRIBUTING.md.

import js from "@eslint/js";
import globals from "globals";

export default [
  { ignores: ["web/vendor"] },
  js.configs.recommended,
  { files: ["browser/**"], languageOptions: { globals: globals.node } },
  {
    languageOptions: { ecmaVersion: 2022, globals: globals.browser },
    rules: {
      eqeqeq: ["error", "always", { null: "ignore" }],
      "max-lines": ["error", 650],
      "max-lines-per-function": ["error", 70],
      "no-var": "error",
      "prefer-const": "error",
    },
  },
];
