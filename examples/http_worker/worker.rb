# A billing worker that needs only HTTP. Run as many copies as you like: each invoice is paid once.
# The class Lease follows docs/clients/http.md, so the worker survives a restart of the gateway. It leaves
# out the cleanup after a cancelled wait, because its lease expires within seconds.
#
#   psql "$DATABASE_URL" -f schema.sql
#   fencegate serve --migrate --store "$DATABASE_URL" --locks etcd://localhost:2379 \
#     --table example_http_invoice:fence=billing --function example_pay:fence=billing
#   ruby worker.rb http://127.0.0.1:7411
require "bigdecimal"
require "json"
require "net/http"
require "securerandom"

LeaseLost = Class.new(StandardError)

class Lease
  # On Linux, this clock keeps running while the machine sleeps.
  CLOCK = defined?(Process::CLOCK_BOOTTIME) ? Process::CLOCK_BOOTTIME : Process::CLOCK_MONOTONIC
  NO_RESPONSE = [SystemCallError, IOError, SocketError, Timeout::Error].freeze
  SECONDS = { "ms" => 0.001, "s" => 1, "m" => 60, "h" => 3600, "day" => 86_400 }.freeze

  # Waits for the fence, and renews its lease in a thread while the block runs.
  def self.hold(gateway, fence, ttl:)
    lease = new(gateway, fence)
    lease.acquire(ttl)
    renewal = Thread.new { lease.keep_renewing }
    yield lease
  ensure
    renewal&.kill
    lease.release
  end

  def initialize(gateway, fence)
    @gateway = gateway
    @path = "/v1/fences/#{fence}/lease"
  end

  # The nonce lets a retry find the lease of an attempt whose response was lost.
  def acquire(ttl)
    options = { ttl: ttl, wait: 30, nonce: SecureRandom.hex(16) }
    sent = nil
    response = retrying do
      sent = now
      attempt = send_once("POST", @path, body: options, timeout: options[:wait] + 30)
      was_cut_off = (attempt.nil? || attempt.code == "504") && now - sent >= 5
      options[:wait] = [options[:wait], (0.75 * (now - sent)).floor].min if was_cut_off
      attempt
    end
    @token = response["Fencing-Token"]
    set_deadline(response, sent)
    # After a long wait, the lease may seem to have expired. Only the gateway can tell.
    retrying { renew } if remaining < @ttl * 2 / 3
  end

  def keep_renewing
    loop do
      sleep 0.05 while remaining > @ttl * 2 / 3
      retrying(pause: @ttl / 20) do
        check
        renew
      end
    end
  rescue StandardError => error
    @loss = error.message
  end

  # Every attempt has the same idempotency key, so a write happens at most once.
  def request(method, path, body: nil)
    key = SecureRandom.uuid
    retrying do
      check
      response = send_once(method, path, body: body, key: key, timeout: 30)
      renew if problem_type(response) == "token-not-renewed"
      response
    end
  end

  def release
    return unless @token

    retrying do
      check
      send_once("DELETE", @path, timeout: @ttl / 4)
    end
  rescue LeaseLost
    nil # the lease expires by itself
  end

  # The default would show the token in error messages.
  def inspect = "#<Lease #{@path}>"

  private

  def now = Process.clock_gettime(CLOCK)

  def remaining = @deadline - now

  def check
    raise LeaseLost, @loss if @loss
    raise LeaseLost, "it was not renewed within its TTL" if remaining <= 0
  end

  def renew
    sent = now
    response = send_once("PUT", @path, timeout: @ttl / 4)
    set_deadline(response, sent) if response.is_a?(Net::HTTPSuccess)
    response
  end

  # The lock service may grant another TTL than the requested one, as a text such as "1m 30s".
  def set_deadline(response, sent)
    lease = JSON.parse(response.body)
    @ttl = lease["ttl"].scan(/(\d+)(ms|s|m|h|day)/).sum { |count, unit| count.to_f * SECONDS[unit] }
    @deadline = sent + lease["expires_in_ms"] / 1000.0
  end

  # Calls the block until it returns a successful response. Its request must be safe to send twice.
  def retrying(pause: nil)
    backoff = 0.05
    loop do
      response = yield
      return response if response.is_a?(Net::HTTPSuccess)

      raise_unless_retryable(response) if response
      sleep(pause || response&.[]("Retry-After")&.to_f || backoff)
      backoff = [2 * backoff, 1].min
    end
  end

  def raise_unless_retryable(response)
    type = problem_type(response)
    if type.nil?
      raise "the gateway or a proxy responded with #{response.code}" unless response.code.start_with?("5")
    else
      problem = JSON.parse(response.body)
      raise LeaseLost, problem["detail"] if %w[lease-lost token-stale].include?(type)
      raise problem["detail"] unless problem["retryable"] || %w[outcome-unknown internal].include?(type)
    end
  end

  # Returns nil for a success, for a proxy's error page, and if there was no response.
  def problem_type(response)
    JSON.parse(response.body)["type"].split(":").last if response&.content_type == "application/problem+json"
  end

  # Returns nil if no response arrives.
  def send_once(method, path, timeout:, body: nil, key: nil)
    uri = URI(@gateway + path)
    headers = { "Content-Type" => "application/json", "Fencing-Token" => @token, "Idempotency-Key" => key }
    # Net::HTTP must not retry by itself, because it would not check the lease first.
    options = { use_ssl: uri.scheme == "https", max_retries: 0, open_timeout: timeout, read_timeout: timeout }
    Net::HTTP.start(uri.hostname, uri.port, options) do |http|
      http.send_request(method, uri.request_uri, body&.to_json, headers.compact)
    end
  rescue *NO_RESPONSE => error
    warn "no response to #{method} #{uri.path}: #{error.message}"
    nil
  end
end

def pay_all(lease)
  page = "/v1/fences/billing/tables/example_http_invoice?paid=eq.false&select=id,amount&limit=25"
  while page
    response = lease.request("GET", page)
    JSON.parse(response.body, decimal_class: BigDecimal).each do |invoice|
      lease.request("POST", "/v1/fences/billing/functions/example_pay", body: invoice)
      puts "paid #{invoice["id"]}"
      sleep 0.05 # stands for other work
    end
    page = response["Link"]&.[](/<(.*)>/, 1)
  end
end

$stdout.sync = true
begin
  # The TTL is short, so that you can watch a takeover. A longer one lets the lease outlast a longer outage.
  Lease.hold(ARGV.fetch(0), "billing", ttl: 3) { |lease| pay_all(lease) }
rescue LeaseLost => error
  puts "lease lost: #{error.message}"
  # The last payment may have committed. The new list shows that, because the old token can no longer write.
  retry
end
