# frozen_string_literal: true

require "dalli"

client = Dalli::Client.new(ARGV.drop(1), namespace: "shop", socket_timeout: 30)
1000.times { |number| client.set("user:#{number}", "v") }
