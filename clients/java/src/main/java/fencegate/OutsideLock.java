package fencegate;

/** A lock that the program holds in another service, for {@link Fencegate#take}. */
@FunctionalInterface
public interface OutsideLock {
  /**
   * Renews the lock, and returns false if it is lost. The answer has to come from the service: one
   * from memory lets a former holder take the fence from its successor.
   */
  boolean renew() throws Exception;

  /** Gives the lock back. The lease calls it after it has released the fence. */
  default void release() throws Exception {}
}
