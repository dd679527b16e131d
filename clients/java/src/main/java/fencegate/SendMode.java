package fencegate;

/** How a call of JDBC sends its texts. */
enum SendMode {
  /** It does the same a second time. */
  REPEATABLE,
  ONCE,
  BATCH
}
