package fencegate;

/** The base class of fencegate's exceptions. Their messages never contain a token or a password. */
public class FencegateException extends RuntimeException {
  private static final long serialVersionUID = 1;

  FencegateException(String message, Throwable cause) {
    super(message, cause);
  }
}
