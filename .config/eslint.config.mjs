// For JavaScript outside clients/typescript, which has the linter. tools/lint chooses the files.
import { createRequire } from 'node:module'

const require = createRequire(new URL('../clients/typescript/package.json', import.meta.url))

// tsc knows which names Node.js defines.
export default [require('@eslint/js').configs.recommended, { rules: { 'no-undef': 'off' } }]
