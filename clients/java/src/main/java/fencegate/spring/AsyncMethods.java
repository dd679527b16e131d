package fencegate.spring;

import fencegate.Lease;
import org.aopalliance.intercept.MethodInterceptor;
import org.aopalliance.intercept.MethodInvocation;
import org.springframework.aop.Advisor;
import org.springframework.aop.ProxyMethodInvocation;
import org.springframework.aop.framework.Advised;
import org.springframework.aop.support.DefaultPointcutAdvisor;
import org.springframework.beans.factory.config.BeanPostProcessor;
import org.springframework.scheduling.annotation.AsyncAnnotationAdvisor;

/**
 * Lends the leases of a caller to its {@code @Async} methods. A task decorator would reach only the
 * executors that Boot has built, so this class advises the call on both sides of Spring's advice.
 */
final class AsyncMethods implements BeanPostProcessor {
  private static final String CALL = Call.class.getName();

  @Override
  public Object postProcessAfterInitialization(Object bean, String name) {
    if (bean instanceof Advised proxy && !proxy.isFrozen()) {
      for (Advisor advisor : proxy.getAdvisors()) {
        if (advisor instanceof AsyncAnnotationAdvisor async) {
          int index = proxy.indexOf(async);
          proxy.addAdvisor(index + 1, advisor(async, AsyncMethods::inExecutor));
          proxy.addAdvisor(index, advisor(async, AsyncMethods::inCaller));
        }
      }
    }
    return bean;
  }

  private static Advisor advisor(AsyncAnnotationAdvisor async, MethodInterceptor advice) {
    return new DefaultPointcutAdvisor(async.getPointcut(), advice);
  }

  private static Object inCaller(MethodInvocation invocation) throws Throwable {
    ((ProxyMethodInvocation) invocation).setUserAttribute(CALL, new Call(invocation));
    return invocation.proceed();
  }

  private static Object inExecutor(MethodInvocation invocation) throws Throwable {
    return ((Call) ((ProxyMethodInvocation) invocation).getUserAttribute(CALL)).proceed();
  }

  /** The rest of an invocation, which borrows the leases of the thread that creates this object. */
  private static final class Call {
    private final Runnable borrowing;
    private Object result;
    private Throwable failure;

    Call(MethodInvocation invocation) {
      borrowing =
          Lease.lendTo(() -> {
            try {
              result = invocation.proceed();
            } catch (Throwable e) {
              failure = e;
            }
          });
    }

    Object proceed() throws Throwable {
      borrowing.run();
      if (failure != null) {
        throw failure;
      }
      return result;
    }
  }
}
