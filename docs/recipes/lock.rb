# frozen_string_literal: true

require "dalli"
require "securerandom"

# A lock, a semaphore and a leader on Ringcache, for Dalli with the binary protocol.
#
#   client = Dalli::Client.new("127.0.0.1:11211", socket_timeout: 2, down_retry_delay: 1)
#   if (lock = Lock.acquire(client, "lock:report", ttl: 10, wait: 60))
#     begin
#       write_report(lock.token) # The storage must refuse lower tokens: see fencing.sql.
#     ensure
#       lock.release
#     end
#   end
#
# Keys must start with a --lock-prefix, and `ttl` is in seconds, up to --lock-ttl-max.
class Lock
  # The server's clock may run 1 % faster than ours.
  SAFE_SHARE = 0.99
  # Tokens are below this limit, and the CAS uniques of other keys are above it.
  TOKEN_LIMIT = 2**53
  # After any other error, a command may or may not have been executed.
  REFUSAL = /Invalid arguments/

  class << self
    # Returns nil if the lock stays taken for `wait` seconds. Raises if the last try fails.
    def acquire(client, key, ttl:, wait: 0)
      acquire_any(client, [key], ttl, wait)
    end

    # A semaphore: acquires one of `permits` locks. Compare tokens only within one key.
    def acquire_permit(client, name, permits:, ttl:, wait: 0)
      acquire_any(client, Array.new(permits) { |number| "#{name}:#{number}" }, ttl, wait)
    end

    # Waits to become the leader, and repeats the block until it returns false or the role is lost.
    # The block must take less than a third of `ttl`.
    def lead(client, key, ttl:)
      lock = acquire(client, key, ttl:, wait: Float::INFINITY)
      loop do
        lock.renew if lock.seconds_left < ttl * 2 / 3.0
        break if lock.seconds_left < ttl / 3.0 || !yield(lock)
      end
    ensure
      lock&.release
    end

    # Unlike CLOCK_MONOTONIC, this Linux clock also runs while the machine is suspended.
    def now
      Process.clock_gettime(Process::CLOCK_BOOTTIME)
    end

    private

    def acquire_any(client, keys, ttl, wait)
      owner = SecureRandom.hex(16)
      give_up = now + wait
      loop do
        last = now >= give_up
        begin
          lock = keys.shuffle.lazy.filter_map { |key| try_acquire(client, key, owner, ttl) }.first
        rescue Dalli::DalliError => e
          raise if last || REFUSAL.match?(e.message)
        end
        return lock if lock || last

        sleep rand(0.02..0.1)
      end
    end

    def try_acquire(client, key, owner, ttl)
      sent = now
      stored = client.add(key, owner, ttl, raw: true)
      holder, cas = stored ? [owner, stored] : client.get_cas(key)
      return unless holder == owner

      lock = new(client, key, owner, ttl, cas, stored ? sent + (ttl * SAFE_SHARE) : 0)
      raise ArgumentError, "#{key} does not start with a --lock-prefix" if lock.token >= TOKEN_LIMIT

      # An earlier add has lost its reply. Only an acknowledged command makes the lock safe.
      lock.renew unless stored
      lock if lock.seconds_left.positive?
    end
  end

  attr_reader :key

  def initialize(client, key, owner, ttl, cas, deadline)
    @client = client
    @key = key
    @owner = owner
    @ttl = ttl
    @cas = cas
    @deadline = deadline
  end

  # The token is higher than those of all earlier grants of the key.
  def token
    # Dalli reads a CAS unique in this machine's byte order, so its numbers do not grow.
    [@cas].pack("Q").unpack1("Q>")
  end

  # For how long nobody else can get the lock.
  def seconds_left
    [0, @deadline - Lock.now].max
  end

  # Extends the lock. After false, seconds_left is 0 unless it is worth trying again.
  def renew
    sent = Lock.now
    # For a missing key, Dalli returns 0, which is true in Ruby.
    stored = @client.set_cas(key, @owner, @cas, @ttl, raw: true) == @cas
    @deadline = stored ? sent + (@ttl * SAFE_SHARE) : 0
    stored
  rescue Dalli::DalliError => e
    raise if REFUSAL.match?(e.message)

    false
  end

  # Frees the lock, unless it has another owner. After an error, it expires.
  def release
    @deadline = 0
    @client.delete_cas(key, @cas)
    nil
  rescue Dalli::DalliError
    nil
  end
end
