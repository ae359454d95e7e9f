# Works through a Sidekiq queue while servers die: ruby sidekiq_jobs.rb PORT [WORKER_PORT].
# Every job succeeds once: plain, delayed and failing ones.

require "sidekiq"

JOBS = Integer(ENV.fetch("PONTOON_CI_JOBS", 2000))
# With this variable, jobs are added until the file exists.
UNTIL = ENV["PONTOON_CI_UNTIL"]
THREADS = 2
IDLE_SECONDS_MAX = 60

Sidekiq.logger.level = Logger::FATAL

# On a busy machine, a call may take longer than the default of 5 seconds.
def connect_to(port) = { url: "redis://127.0.0.1:#{port}/2", network_timeout: IDLE_SECONDS_MAX }

class Work
  include Sidekiq::Worker
  sidekiq_options retry: 1
  sidekiq_retry_in { 1 }

  def perform(job, fails)
    raise "try again" if fails && Sidekiq.redis { |redis| redis.sadd?("tried", job) }
    Sidekiq.redis { |redis| redis.rpush("finished", job) }
  end
end

if Sidekiq.server?
  Sidekiq.configure_server do |config|
    config.redis = connect_to(ENV.fetch("SIDEKIQ_PORT"))
    config.average_scheduled_poll_interval = 1
    config.error_handlers << proc { |error, _| puts "ERROR #{error}" unless error.message == "try again" }
  end
  return
end

Sidekiq.configure_client { |config| config.redis = connect_to(ARGV.first) }
worker = spawn({ "SIDEKIQ_PORT" => ARGV.last }, "sidekiq", "-c", THREADS.to_s, "-r", File.expand_path(__FILE__))
begin
  jobs = (0..).each do |job|
    break job if UNTIL ? File.exist?(UNTIL) : job == JOBS
    case job % 4
    when 0 then Work.perform_in(1, job, false)
    when 1 then Work.perform_async(job, true)
    else Work.perform_async(job, false)
    end
    sleep Float(ENV.fetch("PONTOON_CI_PAUSE", 0.003))
  end
  finished, idle_since = [], Time.now
  while finished.uniq.size < jobs && Time.now < idle_since + IDLE_SECONDS_MAX
    sleep 0.5
    now_finished = Sidekiq.redis { |redis| redis.lrange("finished", 0, -1) }.map(&:to_i)
    finished, idle_since = now_finished, Time.now if now_finished.size > finished.size
  end
  abort "#{finished.size} runs of #{finished.uniq.size} jobs" if finished.sort != (0...jobs).to_a
  puts "Sidekiq: each of #{jobs} jobs ran once"
ensure
  Process.kill("TERM", worker)
  Process.wait(worker)
end
