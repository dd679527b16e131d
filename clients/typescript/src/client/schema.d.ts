/** The text of sql/schema.sql. build.mjs writes this module, because a bundler would leave a file behind. */
export declare const SCHEMA: string
