package fencegate;

/**
 * An external lock: one that you hold in another service, and pass to {@link Fencegate#take}. If
 * one of these methods takes more than 30 seconds, the client interrupts its thread.
 */
@FunctionalInterface
public interface OutsideLock {
  /**
   * Renews the external lock, and returns false if it is lost. The client calls it at the start,
   * and after a restart of Postgres. It must query the lock service. With a cached result, a former
   * holder could take the fence from its successor.
   */
  boolean renew() throws Exception;

  /** Releases the external lock. The client calls it after it has released the fence. */
  default void release() throws Exception {}

  /**
   * Called instead of {@link #release} if another client has taken the fence. By default it calls
   * {@code release}. Override it if your service does not check the owner, so that a late release
   * would free the new holder's lock.
   */
  default void releaseAfterTakeover() throws Exception {
    release();
  }
}
