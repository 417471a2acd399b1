#!/bin/sh
# To be run in this folder. Starts the controller in the background.
nohup ../dolphindb -console 0 -mode controller -home data -script dolphindb.dos \
    -config config/controller.cfg -logFile log/controller.log \
    -clusterConfig config/cluster.cfg -nodesFile config/cluster.nodes > controller.nohup 2>&1 &
