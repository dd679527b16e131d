package fencegate;

/**
 * The job has already succeeded: an earlier transaction of this run called {@link Lease#complete},
 * and committed. Let the exception roll the current transaction back, and do not retry that
 * transaction.
 */
public final class AlreadyCompletedException extends FencegateException {
  private static final long serialVersionUID = 1;

  AlreadyCompletedException(String message, Throwable cause) {
    super(message, cause);
  }
}
