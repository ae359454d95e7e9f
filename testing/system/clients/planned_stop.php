<?php
// The PHP clients of test_planned_stop.py: php planned_stop.php ROLE MARKER PORT...
// Prints a line for each call, until the marker file is deleted.

require 'Illuminate/Queue/autoload.php';
require 'Illuminate/Redis/autoload.php';

use Illuminate\Container\Container;
use Illuminate\Queue\RedisQueue;
use Illuminate\Redis\RedisManager;

// The default pause of an idle `queue:work`.
const IDLE_MICROSECONDS = 3_000_000;
const BUSY_MICROSECONDS = 50_000;

function clusterQueue(array $ports): RedisQueue
{
    $container = new Container;
    $seeds = array_map(fn ($port) => ['host' => '127.0.0.1', 'port' => (int) $port], $ports);
    $queue = new RedisQueue(new RedisManager($container, 'phpredis', ['clusters' => ['default' => $seeds]]), '{mail}');
    $queue->setContainer($container);
    return $queue;
}

function pop(RedisQueue $queue, string $name): string
{
    $job = $queue->pop($name);
    $job?->delete();
    return $job ? "popped {$job->payload()['data']}" : 'empty';
}

function increment(Redis $client, int $port): string
{
    $client->isConnected() || ($client->connect('127.0.0.1', $port) && $client->auth(['plain', 'any']));
    return $client->incr('plain') ? 'done' : throw new RuntimeException($client->getLastError());
}

[, $role, $marker] = $argv;
$ports = array_slice($argv, 3);
$client = $role === 'plain' ? new Redis : clusterQueue($ports);
for ($number = 0; file_exists($marker); $number++, clearstatcache()) {
    try {
        echo match ($role) {
            'producer' => $client->push('Send', $number) ? "pushed $number" : 'error: no id',
            'worker' => pop($client, '{mail}'),
            'idle-worker' => pop($client, '{idle}'),
            'plain' => increment($client, (int) $ports[$number % count($ports)]),
        }, "\n";
    } catch (Throwable $error) {
        echo "error: {$error->getMessage()}\n";
        $client = $role === 'plain' ? new Redis : $client;
    }
    usleep($role === 'idle-worker' ? IDLE_MICROSECONDS : BUSY_MICROSECONDS);
}
