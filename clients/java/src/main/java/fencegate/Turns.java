package fencegate;

import java.time.Duration;
import java.util.concurrent.Semaphore;
import java.util.concurrent.TimeUnit;

/**
 * Limits how many requests of a {@link Pool} run at a time. Acquisitions may use all connections,
 * and a blocked fence can keep them for seconds. Other requests, such as releases, then get one
 * extra connection. It is closed as soon as none of them waits, because the role's connection limit
 * may leave no room for both it and the connection for renewals.
 */
final class Turns {
  /** An acquisition that is not blocked ends sooner, which saves the login. */
  private static final Duration EXTRA_CONNECTION_DELAY = Duration.ofMillis(100);

  /** The connections of the pool. */
  interface Connections {
    /** Opens an idle connection. Returns false if that fails. */
    boolean addIdle();

    /** Closes an idle connection, if there is one. */
    void removeIdle();

    /** Whether no request has got a response for this long. */
    boolean isSilentFor(Duration time);
  }

  /** What runs in one turn. */
  interface Request<T, E extends Exception> {
    T send() throws E;
  }

  private enum Extra {
    CLOSED,
    OPENING,
    OPEN
  }

  private final Connections connections;
  private final Semaphore requests;

  /** Acquisitions queue here first, so other requests never wait behind a crowd of them. */
  private final Semaphore acquisitions;

  private Extra extra = Extra.CLOSED;

  /** How many requests other than acquisitions wait for a turn. */
  private int waiting;

  Turns(Connections connections, int size) {
    this.connections = connections;
    this.requests = new Semaphore(size, true);
    this.acquisitions = new Semaphore(size, true);
  }

  <T, E extends Exception> T runAcquisition(Duration timeout, Request<T, E> request) throws E {
    await(acquisitions, timeout);
    try {
      await(requests, timeout);
      return runAndEndTurn(request);
    } finally {
      acquisitions.release();
    }
  }

  <T, E extends Exception> T run(Duration timeout, Request<T, E> request) throws E {
    addWaiting(1);
    try {
      if (!tryAcquire(requests, EXTRA_CONNECTION_DELAY)) {
        openExtraIfNeeded();
        await(requests, timeout);
      }
    } finally {
      addWaiting(-1);
    }
    return runAndEndTurn(request);
  }

  private <T, E extends Exception> T runAndEndTurn(Request<T, E> request) throws E {
    try {
      return request.send();
    } finally {
      endTurn();
    }
  }

  private void endTurn() {
    synchronized (this) {
      if (extra != Extra.OPEN || waiting > 0) {
        requests.release();
        return;
      }
      extra = Extra.CLOSED;
    }
    connections.removeIdle();
  }

  private synchronized void addWaiting(int change) {
    waiting += change;
  }

  /** The request stays in the queue meanwhile, so a slow or rejected login does not affect it. */
  private synchronized void openExtraIfNeeded() {
    if (extra == Extra.CLOSED && acquisitions.availablePermits() == 0) {
      extra = Extra.OPENING;
      Threads.start("connector", this::openExtra);
    }
  }

  private void openExtra() {
    boolean isOpen = connections.addIdle();
    synchronized (this) {
      extra = isOpen ? Extra.OPEN : Extra.CLOSED;
    }
    if (isOpen) {
      endTurn(); // Passes the new connection's turn on.
    }
  }

  /** Waits as long as other requests get responses. */
  private void await(Semaphore semaphore, Duration timeout) {
    while (!tryAcquire(semaphore, timeout)) {
      if (connections.isSilentFor(timeout)) {
        throw new NoAnswerException("Postgres did not answer the earlier requests", null);
      }
    }
  }

  /** Defers interrupts, because an interrupted thread must be able to release. */
  private static boolean tryAcquire(Semaphore semaphore, Duration timeout) {
    boolean wasInterrupted = false;
    try {
      while (true) {
        try {
          return semaphore.tryAcquire(timeout.toNanos(), TimeUnit.NANOSECONDS);
        } catch (InterruptedException e) {
          wasInterrupted = true;
        }
      }
    } finally {
      if (wasInterrupted) {
        Thread.currentThread().interrupt();
      }
    }
  }
}
