package fencegate.shedlock;

import net.javacrumbs.shedlock.core.LockConfiguration;
import net.javacrumbs.shedlock.core.LockingTaskExecutor;

/**
 * An executor that records each task's success or failure in the fence's history. A {@link
 * FencedLockProvider} cannot do that alone, because ShedLock does not tell it the outcome.
 *
 * <pre>{@code
 * var executor = new FencedTaskExecutor(new DefaultLockingTaskExecutor(fencedProvider));
 * }</pre>
 */
public final class FencedTaskExecutor implements LockingTaskExecutor {
  private final LockingTaskExecutor executor;

  /** Wraps an executor, which must get its locks from a {@link FencedLockProvider}. */
  public FencedTaskExecutor(LockingTaskExecutor executor) {
    this.executor = executor;
  }

  @Override
  public void executeWithLock(Runnable task, LockConfiguration configuration) {
    Runnable recorded =
        () ->
            FencedLockProvider.recordOutcome(() -> {
              task.run();
              return null;
            });
    executor.executeWithLock(recorded, configuration);
  }

  @Override
  public void executeWithLock(Task task, LockConfiguration configuration) throws Throwable {
    Task recorded =
        () ->
            FencedLockProvider.recordOutcome(() -> {
              task.call();
              return null;
            });
    executor.executeWithLock(recorded, configuration);
  }

  @Override
  public <T> TaskResult<T> executeWithLock(TaskWithResult<T> task, LockConfiguration configuration)
      throws Throwable {
    TaskWithResult<T> recorded = () -> FencedLockProvider.recordOutcome(task::call);
    return executor.executeWithLock(recorded, configuration);
  }
}
