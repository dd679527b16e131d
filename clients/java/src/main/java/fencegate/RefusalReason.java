package fencegate;

/** The reasons for which Postgres refuses a token. */
enum RefusalReason {
  /** Another token is current, or none is. */
  STALE("ZF001", "stale", false),
  /** Postgres was restarted, and the lease has not been renewed since. */
  NOT_RENEWED("ZF002", "not-renewed", true);

  private final String sqlState;

  /** The name in the view {@code fencegate.rejections}. */
  final String sqlName;

  /** Whether the token writes again after a renewal. Otherwise the lease is lost. */
  final boolean isRenewable;

  RefusalReason(String sqlState, String sqlName, boolean isRenewable) {
    this.sqlState = sqlState;
    this.sqlName = sqlName;
    this.isRenewable = isRenewable;
  }

  /** Returns null unless the error or its cause is a refusal. */
  static RefusalReason of(Throwable error) {
    for (RefusalReason reason : values()) {
      if (Errors.hasState(error, reason.sqlState)) {
        return reason;
      }
    }
    return null;
  }

  static boolean isRefusal(Throwable error) {
    return of(error) != null;
  }
}
