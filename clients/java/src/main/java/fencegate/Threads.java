package fencegate;

/** The client's background threads, which never keep the program from exiting. */
final class Threads {
  private Threads() {}

  static Thread start(String name, Runnable work) {
    var thread = new Thread(null, work, "fencegate-" + name, 0, false);
    thread.setDaemon(true);
    thread.start();
    return thread;
  }
}
