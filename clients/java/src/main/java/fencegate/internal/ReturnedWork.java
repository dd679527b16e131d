package fencegate.internal;

import java.util.Set;
import java.util.concurrent.CompletionStage;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.Future;
import java.util.stream.Stream;

/**
 * Warns of a task that returns its work instead of doing it. This class is not part of the API: it
 * is public only for the client's integrations.
 */
public final class ReturnedWork {
  /** By name, because Reactive Streams is not a dependency. */
  private static final Set<String> LAZY_TYPES =
      Set.of(
          "java.util.stream.BaseStream",
          "java.util.concurrent.Flow$Publisher",
          "org.reactivestreams.Publisher");

  private static final ClassValue<Boolean> IS_LAZY =
      new ClassValue<>() {
        @Override
        protected Boolean computeValue(Class<?> type) {
          return LAZY_TYPES.contains(type.getName())
              || type.getSuperclass() != null && get(type.getSuperclass())
              || Stream.of(type.getInterfaces()).anyMatch(this::get);
        }
      };

  /** A program can generate the names of its tasks. */
  private static final int MAX_WARNINGS = 100;

  private static final Set<String> WARNED_TASKS = ConcurrentHashMap.newKeySet();

  private ReturnedWork() {}

  /** Warns once for each task whose result is a pending future, a publisher or a stream. */
  public static void warnIfUnfinished(Object result, String task, String lock) {
    if (isUnfinished(result) && WARNED_TASKS.size() < MAX_WARNINGS && WARNED_TASKS.add(task)) {
      System.getLogger("fencegate")
          .log(
              System.Logger.Level.WARNING,
              ("a task of the lock \"%s\" has returned unfinished work (%s), which the lock may not"
                      + " cover. Finish it before you return, and pass the lease to other threads"
                      + " with lease.wrap")
                  .formatted(lock, result.getClass().getName()));
    }
  }

  private static boolean isUnfinished(Object result) {
    try {
      if (result instanceof Future<?> future) {
        return !future.isDone();
      }
    } catch (UnsupportedOperationException e) {
      // The JDK's minimal stages extend CompletableFuture, but reject its methods.
      return result instanceof CompletionStage<?> stage && !stage.toCompletableFuture().isDone();
    }
    return result instanceof CompletionStage || result != null && IS_LAZY.get(result.getClass());
  }
}
