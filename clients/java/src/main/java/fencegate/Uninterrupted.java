package fencegate;

import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionException;
import java.util.concurrent.Executor;
import java.util.concurrent.Executors;
import java.util.function.Supplier;

/**
 * Runs a request to its end, also if the caller is interrupted. The interrupt of a virtual thread
 * closes the socket that it uses. The caller could then neither learn of a grant, nor release it.
 */
final class Uninterrupted {
  private static final Executor PLATFORM_THREADS =
      Executors.newCachedThreadPool(work -> Threads.create("request", work));

  private Uninterrupted() {}

  static <T> T get(Supplier<T> request) {
    if (!Thread.currentThread().isVirtual()) {
      return request.get();
    }
    try {
      return CompletableFuture.supplyAsync(request, PLATFORM_THREADS).join();
    } catch (CompletionException e) {
      throw e.getCause() instanceof RuntimeException cause ? cause : e;
    }
  }
}
