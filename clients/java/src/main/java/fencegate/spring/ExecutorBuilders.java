package fencegate.spring;

import java.util.List;
import java.util.concurrent.atomic.AtomicReference;
import org.springframework.beans.factory.config.BeanPostProcessor;
import org.springframework.boot.task.SimpleAsyncTaskExecutorBuilder;
import org.springframework.boot.task.ThreadPoolTaskExecutorBuilder;
import org.springframework.core.PriorityOrdered;
import org.springframework.core.task.SimpleAsyncTaskExecutor;
import org.springframework.core.task.TaskDecorator;
import org.springframework.core.task.support.CompositeTaskDecorator;
import org.springframework.scheduling.concurrent.ThreadPoolTaskExecutor;

/**
 * Adds a task decorator to Boot's executor builders, and keeps the application's own.
 *
 * <p>An executor has only one decorator, so a customizer would replace the application's. A bean
 * would not do either: Boot 3 drops all decorators if there are several, and a call of the
 * builder's {@code taskDecorator} replaces them.
 */
record ExecutorBuilders(TaskDecorator added) implements BeanPostProcessor, PriorityOrdered {
  @Override
  public Object postProcessAfterInitialization(Object bean, String name) {
    // An application's subclass would lose its class, because each method returns a plain builder.
    if (bean.getClass() == ThreadPoolTaskExecutorBuilder.class) {
      var builder = (ThreadPoolTaskExecutorBuilder) bean;
      return keepingAdded(builder.taskDecorator(withAdded(decoratorOf(builder))));
    }
    if (bean.getClass() == SimpleAsyncTaskExecutorBuilder.class) {
      var builder = (SimpleAsyncTaskExecutorBuilder) bean;
      return keepingAdded(builder.taskDecorator(withAdded(decoratorOf(builder))));
    }
    return bean;
  }

  @Override
  public int getOrder() {
    return LOWEST_PRECEDENCE;
  }

  /** Returns a proxy that also adds to a later decorator, as do the builders that it returns. */
  private Object keepingAdded(Object builder) {
    return BeanProxy.of(
        builder,
        call -> {
          if (call.getMethod().getName().equals("taskDecorator")) {
            call.getArguments()[0] = withAdded((TaskDecorator) call.getArguments()[0]);
          }
          Object result = call.proceed();
          return builder.getClass().isInstance(result) ? keepingAdded(result) : result;
        });
  }

  private TaskDecorator withAdded(TaskDecorator own) {
    return own == null ? added : new CompositeTaskDecorator(List.of(own, added));
  }

  /** A builder has no getter, but passes its decorator to the executor that it configures. */
  private static TaskDecorator decoratorOf(ThreadPoolTaskExecutorBuilder builder) {
    var found = new AtomicReference<TaskDecorator>();
    var probe =
        new ThreadPoolTaskExecutor() {
          @Override
          public void setTaskDecorator(TaskDecorator decorator) {
            found.set(decorator);
          }
        };
    builder.customizers(List.of()).configure(probe);
    return found.get();
  }

  private static TaskDecorator decoratorOf(SimpleAsyncTaskExecutorBuilder builder) {
    var found = new AtomicReference<TaskDecorator>();
    var probe =
        new SimpleAsyncTaskExecutor() {
          @Override
          public void setTaskDecorator(TaskDecorator decorator) {
            found.set(decorator);
          }
        };
    builder.customizers(List.of()).configure(probe);
    return found.get();
  }
}
