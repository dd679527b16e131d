package fencegate;

/**
 * A lock that the program holds in another service, for {@link Fencegate#take}. After 30 seconds in
 * one of these methods, the thread is interrupted.
 */
@FunctionalInterface
public interface OutsideLock {
  /**
   * Renews the lock, and returns false if it is lost. The answer has to come from the service: one
   * from memory lets a former holder take the fence from its successor.
   */
  boolean renew() throws Exception;

  /** Gives the lock back. The lease calls it after it has released the fence. */
  default void release() throws Exception {}

  /**
   * Is called in place of {@link #release} if another client has taken the fence since. Override it
   * for a service that would release that client's lock.
   */
  default void releaseAfterTakeover() throws Exception {
    release();
  }
}
