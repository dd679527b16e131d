package fencegate;

import org.springframework.transaction.support.TransactionSynchronization;
import org.springframework.transaction.support.TransactionSynchronizationManager;

/**
 * The thread's transaction of Spring, if the program uses Spring. The guard cannot see one that has
 * no connection yet, and JPA may get its connection only to flush at the commit.
 */
final class SpringTransaction {
  private static final boolean HAS_SPRING = hasSpring();

  private SpringTransaction() {}

  /** Runs the action after the end of the open transaction. Returns false if there is none. */
  static boolean defer(Runnable action) {
    return HAS_SPRING && Completion.register(action);
  }

  /** Whether Spring manages the thread's transactions now. It may have suspended some of them. */
  static boolean isManaged() {
    return HAS_SPRING && TransactionSynchronizationManager.isSynchronizationActive();
  }

  private static boolean hasSpring() {
    try {
      Class.forName("org.springframework.transaction.support.TransactionSynchronization");
      return true;
    } catch (ClassNotFoundException e) {
      return false;
    }
  }

  /** A class of its own, which is loaded only with Spring. */
  private record Completion(Runnable action) implements TransactionSynchronization {
    static boolean register(Runnable action) {
      boolean isOpen =
          TransactionSynchronizationManager.isActualTransactionActive()
              && TransactionSynchronizationManager.isSynchronizationActive();
      if (isOpen) {
        TransactionSynchronizationManager.registerSynchronization(new Completion(action));
      }
      return isOpen;
    }

    @Override
    public void afterCompletion(int status) {
      action.run();
    }
  }
}
