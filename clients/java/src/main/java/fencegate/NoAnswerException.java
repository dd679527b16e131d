package fencegate;

/**
 * The database did not respond in time, or the service of an external lock did not. The request may
 * still have been executed.
 */
public final class NoAnswerException extends FencegateException {
  private static final long serialVersionUID = 1;

  NoAnswerException(String message, Throwable cause) {
    super(message, cause);
  }
}
