package fencegate.spring;

import fencegate.shedlock.FencedLockProvider;
import fencegate.shedlock.FencedTaskExecutor;
import java.lang.reflect.Method;
import net.javacrumbs.shedlock.core.LockingTaskExecutor;
import org.aopalliance.intercept.MethodInterceptor;
import org.springframework.aop.Advisor;
import org.springframework.aop.PointcutAdvisor;
import org.springframework.aop.framework.Advised;
import org.springframework.aop.support.AopUtils;
import org.springframework.aop.support.DefaultPointcutAdvisor;
import org.springframework.beans.factory.config.BeanPostProcessor;
import org.springframework.scheduling.TaskScheduler;
import org.springframework.util.ReflectionUtils;

/**
 * Records the success or failure of ShedLock's jobs in the fence's history. It covers each
 * {@code @SchedulerLock} method, and the tasks of each {@code LockingTaskExecutor} bean. Spring
 * Boot registers it automatically. Without Boot, declare it as a bean.
 */
public final class ShedLockOutcomes implements BeanPostProcessor {
  private static final String SHEDLOCK_PACKAGE = "net.javacrumbs.shedlock.";

  /** Creates the post-processor. */
  public ShedLockOutcomes() {}

  @Override
  public Object postProcessAfterInitialization(Object bean, String name) {
    if (bean instanceof LockingTaskExecutor executor && !(bean instanceof FencedTaskExecutor)) {
      return proxy(executor);
    }
    // ShedLock's advice on a scheduler only wraps tasks, which run later.
    if (bean instanceof Advised proxy && !proxy.isFrozen() && !(bean instanceof TaskScheduler)) {
      adviseInsideTheLock(proxy);
    }
    return bean;
  }

  /** Directly inside ShedLock's advice, it sees the result of all others, such as a retry. */
  private static void adviseInsideTheLock(Advised proxy) {
    MethodInterceptor advice = call -> FencedLockProvider.recordOutcome(call::proceed);
    for (Advisor advisor : proxy.getAdvisors()) {
      if (advisor instanceof PointcutAdvisor locking
          && advisor.getClass().getName().startsWith(SHEDLOCK_PACKAGE)) {
        proxy.addAdvisor(
            proxy.indexOf(advisor) + 1, new DefaultPointcutAdvisor(locking.getPointcut(), advice));
      }
    }
  }

  private static Object proxy(LockingTaskExecutor executor) {
    var fenced = new FencedTaskExecutor(executor);
    return BeanProxy.of(
        executor,
        call -> {
          Method called = call.getMethod();
          Method method =
              ReflectionUtils.findMethod(
                  LockingTaskExecutor.class, called.getName(), called.getParameterTypes());
          return method == null
              ? call.proceed()
              : AopUtils.invokeJoinpointUsingReflection(fenced, method, call.getArguments());
        });
  }
}
