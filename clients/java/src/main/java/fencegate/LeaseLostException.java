package fencegate;

import java.util.Optional;

/**
 * The lock was lost. Acquire it again, and reread your data before you repeat the work.
 *
 * <p>If a statement threw this exception, its transaction was not committed. Earlier commits stay.
 * {@link Lease#close} can throw it too, after all your writes have committed.
 *
 * <p>The guard throws it from JDBC's methods. It is unchecked, so that frameworks roll back and
 * pass it on.
 */
public final class LeaseLostException extends FencegateException {
  private static final long serialVersionUID = 1;

  private final String name;
  private final boolean isRenewable;

  LeaseLostException(String name, String message, boolean isRenewable, Throwable cause) {
    super(message, cause);
    this.name = name;
    this.isRenewable = isRenewable;
  }

  /**
   * Finds a {@code LeaseLostException} in the error or among its causes. Use it because JPA, jOOQ
   * and futures wrap exceptions.
   */
  public static Optional<LeaseLostException> findIn(Throwable error) {
    return Errors.causes(error)
        .filter(LeaseLostException.class::isInstance)
        .map(LeaseLostException.class::cast)
        .findFirst();
  }

  /** The name of the lock. */
  public String name() {
    return name;
  }

  /**
   * Whether the lease may still be valid, so that a new transaction can succeed. That is so in two
   * cases. Either Postgres has restarted, and the holder must first renew the lease. Or the failed
   * transaction's snapshot was older than the lease.
   */
  public boolean isRenewable() {
    return isRenewable;
  }
}
