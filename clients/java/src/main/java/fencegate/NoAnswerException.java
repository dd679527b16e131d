package fencegate;

/** The database did not answer in time. It may have executed the request all the same. */
public final class NoAnswerException extends FencegateException {
  private static final long serialVersionUID = 1;

  NoAnswerException(String message, Throwable cause) {
    super(message, cause);
  }
}
