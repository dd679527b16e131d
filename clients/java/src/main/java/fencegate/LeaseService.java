package fencegate;

/** What a {@link Grant} needs of the database that has its fence. */
interface LeaseService {
  /**
   * Not {@code select fencegate.enter(...)}, which the server takes for a call that guards nothing.
   */
  String ENTER = "select true where fencegate.enter(?, ?)";

  /** The response to a release. */
  enum Release {
    DONE,
    /** An operator has ended the lease, or a failover may have lost its writes. */
    BROKEN,
    /** Another client has had the fence since. */
    REPLACED,
    /** A transaction still writes under the token, so nothing was changed. */
    IN_USE
  }

  /** Whether the other service, which may be another client's, uses the same database. */
  boolean hasDatabaseOf(LeaseService other);

  void startRenewing(Grant grant);

  void stopRenewing(Grant grant);

  /** Returns false if the lease is over. */
  boolean renew(Token token);

  /** Throws {@link FencegateException} with the server's refusal unless the token may write now. */
  void verify(Token token);

  /**
   * Releases the fence.
   *
   * @param endsWriters whether Postgres disconnects a transaction that still has the token
   */
  Release release(Grant grant, boolean endsWriters);

  /** Calls {@link Grant#repeatRelease} in the background until it succeeds. */
  void releaseLater(Grant grant);

  void reportRefusal(Token token, RefusalReason reason);
}
