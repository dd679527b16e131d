package fencegate.shedlock;

import fencegate.Lease;
import java.util.concurrent.CancellationException;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionStage;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Future;
import java.util.concurrent.FutureTask;
import java.util.concurrent.ScheduledFuture;

/**
 * Keeps the lock of a ShedLock task until the future that the task has returned is done.
 *
 * <p>The task's thread does not wait, because the future may need that thread, or the commit of its
 * transaction. Where the class of the future allows it, the caller gets a replacement that is done
 * only after the unlock. A caller that waits for it can then begin the next run at once.
 */
final class FutureResult {
  private final Lease lease;
  private final Runnable unlock;

  private FutureResult(Lease lease) {
    this.lease = lease;
    this.unlock = lease.keep();
  }

  static boolean isPending(Object result) {
    Future<?> future = asFuture(result);
    return future != null && !future.isDone();
  }

  /** Whether the result is a future that has failed, or was cancelled. */
  static boolean hasFailed(Object result) {
    Future<?> future = asFuture(result);
    try {
      if (future != null && future.isDone()) {
        future.get();
      }
      return false;
    } catch (ExecutionException | CancellationException e) {
      return true;
    } catch (InterruptedException e) {
      Thread.currentThread().interrupt();
      return true;
    }
  }

  /**
   * Returns null for other results. A scheduled task is meant to run later, and perhaps forever.
   */
  private static Future<?> asFuture(Object result) {
    if (result instanceof CompletionStage<?> stage) {
      // The JDK's minimal stages extend CompletableFuture, but reject its methods.
      return stage.toCompletableFuture();
    }
    return result instanceof Future<?> future && !(result instanceof ScheduledFuture)
        ? future
        : null;
  }

  /** Takes a result that {@link #isPending}, and returns the one for the task's caller. */
  @SuppressWarnings("unchecked") // A replacement is an instance of the result's class.
  static <T> T keepLock(T result, Lease lease) {
    var run = new FutureResult(lease);
    if (result instanceof CompletionStage<?> stage) {
      Future<?> unlocked = run.endAfter(stage);
      return result.getClass() == CompletableFuture.class ? (T) unlocked : result;
    }
    Future<?> unlocked = run.new Waiter((Future<?>) result).start();
    return result.getClass() == FutureTask.class ? (T) unlocked : result;
  }

  private Future<?> endAfter(CompletionStage<?> stage) {
    var unlocked = new CompletableFuture<Object>();
    stage.whenComplete((value, error) -> {
      try {
        end(error == null);
      } finally {
        if (error == null) {
          unlocked.complete(value);
        } else {
          unlocked.completeExceptionally(error);
        }
      }
    });
    unlocked.whenComplete((value, error) -> {
      if (unlocked.isCancelled()) {
        stage.toCompletableFuture().cancel(true);
      }
    });
    return unlocked;
  }

  private void end(boolean hasSucceeded) {
    if (hasSucceeded) {
      lease.markSucceeded();
    } else {
      lease.markFailed();
    }
    unlock.run();
  }

  /** Waits in a thread of its own for a future that has no callback, and then has its result. */
  private final class Waiter extends FutureTask<Object> {
    private final Future<?> work;

    Waiter(Future<?> work) {
      super(() -> null);
      this.work = work;
    }

    Waiter start() {
      var thread = new Thread(this::await, "fencegate-shedlock");
      thread.setDaemon(true);
      thread.start();
      return this;
    }

    private void await() {
      try {
        set(awaitAndEnd());
      } catch (CancellationException e) {
        super.cancel(false);
      } catch (ExecutionException e) {
        setException(e.getCause());
      } catch (InterruptedException | RuntimeException e) {
        setException(e);
      }
    }

    private Object awaitAndEnd() throws ExecutionException, InterruptedException {
      boolean hasSucceeded = false;
      try {
        Object value = work.get();
        hasSucceeded = true;
        return value;
      } finally {
        end(hasSucceeded);
      }
    }

    @Override
    public boolean cancel(boolean mayInterrupt) {
      return work.cancel(mayInterrupt) && (super.cancel(false) || isCancelled());
    }
  }
}
