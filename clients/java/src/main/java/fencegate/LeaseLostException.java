package fencegate;

import java.util.Optional;

/**
 * The lock was lost. Begin again: acquire the lock, then read, then write. The transaction that has
 * failed has changed nothing.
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

  /** Returns the loss that the error is, or that has caused it: JPA, jOOQ and futures wrap it. */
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
   * Whether the token may write again: after a restart of Postgres, once its holder has renewed it,
   * or in a new transaction, if this one's snapshot was too old.
   */
  public boolean isRenewable() {
    return isRenewable;
  }
}
