package fencegate;

/** The client's background threads, which never keep the program from exiting. */
final class Threads {
  private static final Thread NO_HOOK = create("no-hook", () -> {});

  private Threads() {}

  static Thread start(String name, Runnable work) {
    Thread thread = create(name, work);
    thread.start();
    return thread;
  }

  static Thread create(String name, Runnable work) {
    var thread = new Thread(null, work, "fencegate-" + name, 0, false);
    thread.setDaemon(true);
    // A thread that inherits no thread-locals gets the system's class loader.
    thread.setContextClassLoader(Thread.currentThread().getContextClassLoader());
    return thread;
  }

  static boolean isShuttingDown() {
    try {
      Runtime.getRuntime().removeShutdownHook(NO_HOOK);
      return false;
    } catch (IllegalStateException e) {
      return true;
    }
  }
}
