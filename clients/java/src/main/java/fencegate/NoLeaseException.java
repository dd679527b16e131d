package fencegate;

/**
 * After {@link Fencegate#requireLease}, a thread without a lease has tried to write. That write was
 * not committed. JPA, jOOQ and futures may wrap this exception.
 */
public final class NoLeaseException extends FencegateException {
  private static final long serialVersionUID = 1;

  NoLeaseException(String refusal) {
    super(
        refusal
            + ": this thread has no lease, and the client requires one. Write inside the lock, pass"
            + " the lease on with lease.wrap, or use a second pool for writes that need no lock",
        null);
  }
}
