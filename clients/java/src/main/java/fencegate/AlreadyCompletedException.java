package fencegate;

/**
 * An earlier transaction of this run has committed {@link Lease#complete}, so the job has
 * succeeded. Let the exception roll the present transaction back, and do not retry it.
 */
public final class AlreadyCompletedException extends FencegateException {
  private static final long serialVersionUID = 1;

  AlreadyCompletedException(String message, Throwable cause) {
    super(message, cause);
  }
}
