<?php
// The Laravel case of test_backlogs.py: php backlog.php laravel HOST PORT JOBS TIMEOUT_SECONDS fill|work.
// Each `pop` first moves all due jobs to the queue. They have 1 KB each. `work` prints how many seconds that call took.

require 'Illuminate/Queue/autoload.php';
require 'Illuminate/Redis/autoload.php';

use Illuminate\Container\Container;
use Illuminate\Queue\RedisQueue;
use Illuminate\Redis\RedisManager;

const BATCH = 500;

function check(bool $condition, string $problem): void
{
    if (!$condition) {
        throw new RuntimeException($problem);
    }
}

function fill(RedisQueue $queue, Redis $client, int $jobs): void
{
    foreach (array_chunk(range(0, $jobs - 1), BATCH) as $batch) {
        $client->pipeline();
        foreach ($batch as $number) {
            $queue->later(-60, 'Remind', ['number' => $number, 'text' => str_repeat('Your week in review. ', 36)]);
        }
        check(array_sum($client->exec()) === count($batch), "can't add jobs: {$client->getLastError()}");
    }
}

function work(RedisQueue $queue, Redis $client, int $jobs): void
{
    $began = microtime(true);
    while ($client->exists('queues:default:delayed:held')) {
        $queue->migrateExpiredJobs('queues:default:delayed', 'queues:default');
        usleep(100_000);
    }
    $job = $queue->pop();
    echo microtime(true) - $began, "\n";
    // Laravel ignores error replies.
    check($job !== null, "pop returned no job: {$client->getLastError()}");
    $numbers = [$job->payload()['data']['number']];
    $job->delete();
    for ($first = 0; $page = $client->lRange('queues:default', $first, $first + BATCH - 1); $first += BATCH) {
        array_push($numbers, ...array_map(fn ($payload) => json_decode($payload)->data->number, $page));
    }
    sort($numbers);
    check($numbers === range(0, $jobs - 1), count($numbers) . ' jobs were queued');
    check($queue->size() === $jobs - 1, 'some jobs are still delayed or reserved');
}

[, , $host, $port, $jobs, $timeout, $phase] = $argv;
$container = new Container;
$server = ['host' => $host, 'port' => (int) $port, 'read_timeout' => (int) $timeout];
$queue = new RedisQueue(new RedisManager($container, 'phpredis', ['default' => $server]));
$queue->setContainer($container);
$phase($queue, $queue->getConnection()->client(), (int) $jobs);
