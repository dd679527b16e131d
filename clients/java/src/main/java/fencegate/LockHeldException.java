package fencegate;

/** Another client held the lock during the whole wait. */
public final class LockHeldException extends FencegateException {
  private static final long serialVersionUID = 1;

  LockHeldException(String message) {
    super(message, null);
  }
}
