# frozen_string_literal: true

require "logger"
require "active_support"
require "active_support/cache"
require "dalli"

Dalli.logger = Logger.new($stderr)
application = Struct.new(:config).new(Struct.new(:cache_store).new)
application.instance_eval(File.read(ARGV[0]))
cache = ActiveSupport::Cache.lookup_store(*application.config.cache_store)
value = "v" * 3000
400.times { |number| cache.write("user:#{number}", value) }
puts "ready"
$stdout.flush
$stdin.read
puts((0...400).count { |number| cache.read("user:#{number}") == value })
