# frozen_string_literal: true

# Calls docs/recipes/lock.rb for each line of its input. ../locks.rs describes the commands.

require_relative "../../../docs/recipes/lock"

$stdout.sync = true
Dalli.logger.level = Logger::FATAL
client = Dalli::Client.new("127.0.0.1:#{ARGV[0]}", socket_timeout: 20, down_retry_delay: 1)
held = nil

$stdin.each_line do |line|
  case line.split
  in ["acquire", key, ttl, wait]
    held = Lock.acquire(client, key, ttl: ttl.to_i, wait: wait.to_f)
    puts held&.token || "none"
  in ["permit", name, permits, ttl, wait]
    held = Lock.acquire_permit(client, name, permits: permits.to_i, ttl: ttl.to_i, wait: wait.to_f)
    puts held&.token || "none"
  in ["lead", key, ttl]
    Lock.lead(client, key, ttl: ttl.to_i) do |lock|
      puts lock.token
      $stdin.gets == "continue\n"
    end
    puts "ended"
  in ["renew"]
    puts held.renew ? "renewed" : "failed"
  in ["left"]
    puts held.seconds_left
  in ["release"]
    held.release
    puts "released"
  end
rescue Dalli::DalliError, ArgumentError => e
  puts "error #{e.inspect}"
end
