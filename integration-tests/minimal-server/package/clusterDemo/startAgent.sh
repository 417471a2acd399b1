#!/bin/sh
# To be run in this folder. Starts the agent in the background.
nohup ../dolphindb -console 0 -mode agent -home data -script dolphindb.dos \
    -config config/agent.cfg -logFile log/agent.log > agent.nohup 2>&1 &
