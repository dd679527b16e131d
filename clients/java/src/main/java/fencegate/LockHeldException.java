package fencegate;

/** Another client still held the lock when the wait ran out. */
public final class LockHeldException extends FencegateException {
  private static final long serialVersionUID = 1;

  LockHeldException(String message) {
    super(message, null);
  }
}
