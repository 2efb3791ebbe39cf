import js from "@eslint/js";

// TypeScript finds undefined names, and knows those of browsers and of Node.
export default [js.configs.recommended, { rules: { "no-undef": "off" } }];
