# frozen_string_literal: true

require "logger"
require "rails"

# An application with nothing but the snippet.
class Site < Rails::Application
  config.root = File.dirname(ARGV[0])
  config.eager_load = false
  config.logger = Logger.new(nil)
  instance_eval(File.read(ARGV[0]))
end

Site.initialize!
$stdout.sync = true
$stdin.each_line do |line|
  verb, key, value = line.split
  result = case verb
           when "get" then Rails.cache.read(key)
           when "set" then Rails.cache.write(key, value)
           else Rails.cache.delete(key)
           end
  puts(result.is_a?(String) ? result : "-")
end
